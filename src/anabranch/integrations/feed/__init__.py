"""The data's side of a user's loop: which examples a process trains on, and how much they count.

Each loop has one `Feed`. Nothing here knows the optimizer, or the framework that runs the loop.

    base.py              what a loop asks of its feed
    own_feed.py          the feed of a worker that adds batches of its own
      own_order.py       its order of the data
    split_feed.py        the feed of a site that takes a share of each of the job's batches
      recipe.py          the batch and the seed on which the sites agree
      source.py          the examples behind a loader
      job_order.py       the job's batches of those
      cutting.py         the cut of a batch into microbatches, and their weights
      part_loader.py     the loading of those
      split_order.py     their passes in a user's own loop
      reduction.py       what a loss was divided by
      weighing.py        the correction of the weights by that
      gradient_weight.py the hooks that apply a weight
      part_check.py      a trainer's comparison of a microbatch with its parts
      measured.py        what the job's check or another site has measured
      loop_losses.py     the losses of a step of a user's own loop
      loop_reading.py    the meaning of each
      backward.py        the hook that sees those
      backward_probe.py  what the loop's own hooks do to their gradients
    samplers.py          the conventions of torch's loaders
    accelerate.py        those of Accelerate's
"""
