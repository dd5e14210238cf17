"""Fair comparison of distributed training strategies.

Every candidate strategy gets the same network, data and evaluation, and for each seed the same initial weights and data
order. Each tunes its learning rate on a validation set with the same budget, and then trains with several seeds. The
ranking reports which differences are statistically significant.
"""
