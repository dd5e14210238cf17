"""The data's side of a user's loop: which examples a process trains on, and how much they count.

Each loop has one `Feed`. Nothing here knows the optimizer, or the framework that runs the loop.

A trainer's batch takes this way:

    split_feed.py   agrees with the other sites on the batch, as a `Recipe` of `recipe.py`, and counts each step
    source.py       finds the examples behind the trainer's loader
    part_loader.py  draws the job's next batch of those, and loads this process's part of it
    cutting.py      cuts that part into microbatches, and weights them by their examples
    weighing.py     corrects each weight by what the loss was divided by, and applies it to the gradient

Those ask:

    loaders.py      for the conventions of the loaders of torch and Accelerate
    rows.py         for the rows of a loader that shows only finished batches
    pass_state.py   for the random state that gives a pass the order of the lone run
    notes.py        for that state, and for what the job's check has measured
    digests.py      whether the sites have the same data and the same batch
    reduction.py    what a loss was divided by
    part_check.py   whether the parts of a trainer's microbatch add up, if no check has measured that

A user's own loop gets its parts from `loop_order.py`. `backward.py` sees its losses, `loop_reading.py` tells the
meaning of each, and `loop_losses.py` weights those of a step.

A worker that adds batches of its own has the feed in `own_feed.py`, and the order in `own_order.py`. `base.py` has the
interface of both kinds of feed.
"""
