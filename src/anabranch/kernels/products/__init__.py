"""The matrix products of a step, by whichever library is fastest on this processor.

A weight matrix [outputs, inputs] meets n examples in three kinds of products, in an RBM as in a linear layer:

    up       [n, inputs] × [inputs, outputs]     activations of the units above
    down     [n, outputs] × [outputs, inputs]    a reconstruction, or the gradient that goes on to the layer below
    across   [outputs, n] × [n, inputs]          statistics, or the gradient of the weights
"""

from anabranch.kernels.products.backends import PLAIN, Ways, in_force, using

__all__ = ["PLAIN", "Ways", "in_force", "using"]
