"""`spread`, which hooks into the optimizer of a training loop that the user writes.

site/    a loop that is a site of a job
ranks/   a loop whose ranks were launched together
saving/  its checkpoints and its state dict
"""
