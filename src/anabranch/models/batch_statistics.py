"""The rule for dividing the batches of a model whose batch norm takes its statistics from them.

Small parts give noisy statistics, and a clearly worse model (Wu and He 2018, "Group Normalization", figure 1).
"""

from torch import nn

from anabranch.utils.torch_compat import is_batch_norm

_LEAST_EXAMPLES = 16
_LEAST_FOR_CLOSE_RESULT = 8


def uses_batch_statistics(module: nn.Module) -> bool:
    """Return whether any batch norm in `module` now normalizes by the statistics of its batch."""
    return any(x.training or x.running_mean is None for x in module.modules() if is_batch_norm(x))


def may_use_batch_statistics(module: nn.Module) -> bool:
    """Return whether it will in training. A pretrained model arrives in evaluation mode, which says nothing."""
    return uses_batch_statistics(module) if module.training else any(map(is_batch_norm, module.modules()))


def count_statistics_examples(*, keeps_result: bool) -> int:
    """Return the fewest examples in a part of such a batch. Only a job that names no close strategy `keeps_result`."""
    return _LEAST_EXAMPLES if keeps_result else _LEAST_FOR_CLOSE_RESULT


def describe_small_batch(batch: int, least: int, unsplit: str) -> str:
    """Return the refusal of a `batch` without two parts of `least` examples. `unsplit` is the last remedy."""
    cause = (
        f"The sites cannot divide a batch of {batch:,} examples, because batch norm needs at least {least} in each "
        "part for its statistics."
    )
    auto = " pass --strategy auto for parts of 8," if 2 * _LEAST_FOR_CLOSE_RESULT <= batch < 2 * _LEAST_EXAMPLES else ""
    remedy = (
        "Accumulate a microbatch for each site, so that they take whole ones, as a trainer, `train` and Accelerate's "
        f"accumulate() can. Or use a batch of {2 * least},{auto} or {unsplit}."
    )
    return f"{cause} {remedy}"
