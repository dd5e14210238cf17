"""The inner sum of an RBM's exact partition function, without an exponential or a logarithm for each term."""

import numpy as np

from anabranch.kernels.kernel import Array, compiled


@compiled
def sum_softplus(exp_x: Array, exp_y: Array, together: int) -> Array:
    """Σ_i log(1 + exp_x[i, s] · exp_y[i]) for each s; `together` factors are multiplied before each logarithm."""
    units, states = exp_x.shape
    total, product = np.zeros(states), np.ones(states)
    for i in range(units):
        row, factor = exp_x[i], exp_y[i]
        for s in range(states):
            product[s] *= 1.0 + row[s] * factor
        if (i + 1) % together == 0 or i + 1 == units:
            for s in range(states):
                total[s] += np.log(product[s])
                product[s] = 1.0
    return total
