"""The notice for a hosted script whose last saved model has only its own site's local steps."""

from collections.abc import Iterator, Mapping

from torch import Tensor, nn

from anabranch.utils.notices import notice

_MAX_DEPTH = 4


class EarlySaves:
    """The record of the files in which a script has saved `module`."""

    def __init__(self, module: nn.Module) -> None:
        self._shapes = {tuple(p.shape) for p in module.parameters() if p.requires_grad}
        self._step: int | None = None  # of the last save, if that had local weights

    def note(self, content: object, local_step: int | None) -> None:
        """Note that the script saves `content`, at a `local_step` if this site then has weights of its own."""
        if self._shapes <= set(_iter_shapes(content, _MAX_DEPTH)):
            self._step = local_step

    def report(self) -> None:
        """Tell the user if the last such file lacks the last round."""
        if self._step is not None:
            notice(
                f"The script has last saved its model at step {self._step:,}, before the last round of local steps. "
                "That file has only this site's own weights, and not the job's result. Save after replica.finish(), "
                "or inside `with replica.synchronized():`. If spread gets `steps`, the last step has that round."
            )


def _iter_shapes(content: object, depth: int) -> Iterator[tuple[int, ...]]:
    if isinstance(content, Tensor):
        yield tuple(content.shape)
    elif isinstance(content, nn.Module):
        yield from (tuple(p.shape) for p in content.parameters())
    elif depth and isinstance(content, Mapping | list | tuple):
        for each in content.values() if isinstance(content, Mapping) else content:
            yield from _iter_shapes(each, depth - 1)
