"""What a machine offers, what is wrong with it, and what to do about it.

A sight is plain data (`facts.py`), a check a pure function from a sight to findings (`checks.py`), so that every
problem can be put before its check without a machine that has it. Nothing here imports torch, MPI or Numba before it is
looked at: where one is broken, the others are still to be checked.
"""
