"""The part of `anabranch check` that runs inside the checked program.

    course.py    the steps that a check asks of any loop, and its verdict
    findings.py  the cause and the remedy of a difference
    feed.py      the feed that leads a user's loop or a trainer through those steps
    patches.py   the changes to torch, which end with the process

`training/checking.py` takes the same course with Anabranch's own trainer.
"""
