"""Environment diagnostics for `anabranch doctor`, which finds problems with a machine's setup and suggests fixes.

Facts about the machine are plain data (`facts.py`), and each check is a pure function from facts to findings
(`checks.py`). So every check can be tested without a machine that has the problem. torch, MPI and Numba are imported
only when they are inspected, so that the others can still be checked if one of them is broken.
"""
