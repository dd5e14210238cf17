"""The parts of strategies that serve only sites, which may fail and join.

`elastic_group.py` connects a task to the protocol of the package `sites`, and `site_loop.py` says what it asks of the
loop around that task. `site_mean.py` averages the updates of a round, and `exact.py` takes exact steps.
"""
