"""The part of `anabranch check` that runs inside the checked program.

    requests.py  a step that a check asks of any loop, and its outcome
    course.py    the sequence of those steps, and the report
    comparer.py  the steps that compare one batch with its parts
    evidence.py  the distances that these give, and the verdict
    noise.py     random draws that give each example the same numbers in a whole batch and in a part
    shift.py     weights that have moved from their start
    buffers.py   the tensors other than trained weights that a step changes
    variables.py the numbers in the variables of a running loop
    sums.py      those of them that add up over the examples
    marks.py     the huge numbers by which such a sum shows in the output
    shown_sums.py  a second run, which shows whether the script prints such a sum
    sketches.py  the digests and sketches of a program's fingerprint
    findings.py  the cause and the remedy of a difference
    feed.py      the feed that leads a user's loop or a trainer through the steps
    patches.py   the changes to torch, which end with the process

`launcher/boot/anabranch_files.py` protects the user's files.
`training/checking.py` takes the same course with Anabranch's own trainer.
"""
