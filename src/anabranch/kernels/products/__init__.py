"""The matmuls of a training step, computed by the library that is fastest on this processor.

In an RBM or a linear layer, a weight matrix [outputs, inputs] and a batch of n examples need three kinds of matmul:

    up       [n, inputs] × [inputs, outputs]     forward pass: the activations of the next layer
    down     [n, outputs] × [outputs, inputs]    reconstruction, or the gradient of the inputs
    across   [outputs, n] × [n, inputs]          RBM statistics, or the gradient of the weights
"""

from anabranch.kernels.products.backends import PLAIN, MatmulBackends, get_matmul_backend, using_matmul_backend

__all__ = [
    "PLAIN",
    "MatmulBackends",
    "get_matmul_backend",
    "using_matmul_backend",
]
