"""Split batches for users' loops: the sites divide the examples of each step before those are collated.

`source.py` finds the examples behind a loader, `order.py` groups them into the job's batches, and `loader.py` loads a
process's part of each. `loop.py` connects that to the job. None of them knows the framework that runs the loop.
"""
