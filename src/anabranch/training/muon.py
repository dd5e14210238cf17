"""The choice of the parameters that `--optimizer muon` orthogonalizes."""

from functools import partial

from torch import nn

from anabranch.errors import UsageError, flag
from anabranch.models import trained_parameters
from anabranch.models.blocks import find_blocks
from anabranch.models.shard_layout import ShardedNetwork
from anabranch.optim.factories import SchedulerFactory
from anabranch.optim.muon import HiddenMatrices, Muon
from anabranch.optim.user import OptimizerBuilder
from anabranch.utils.formatting import format_count, format_name_list


def bind_muon(network: nn.Module, scheduler: SchedulerFactory | None) -> OptimizerBuilder:
    """Return a function that builds Muon for the flat weights of `network`."""
    return partial(Muon, matrices=find_hidden_matrices(network), scheduler=scheduler)


def find_hidden_matrices(network: nn.Module) -> HiddenMatrices:
    """Return the trained matrices of `network` other than its embeddings and its output layer."""
    module, parts = (network.sharded_module, network.comm) if isinstance(network, ShardedNetwork) else (network, None)
    hidden = {id(p) for p in _list_hidden_matrices(module)}
    shapes = {index: p.shape for index, p in enumerate(trained_parameters(module)) if id(p) in hidden}
    return HiddenMatrices(shapes, parts)


def _list_hidden_matrices(module: nn.Module) -> list[nn.Parameter]:
    """Return the matrices in the repeated blocks of a model with embeddings, and else all but the last."""
    tables = [part.weight for part in module.modules() if isinstance(part, nn.Embedding | nn.EmbeddingBag)]
    table_ids = set(map(id, tables))
    matrices = [p for p in module.parameters() if p.ndim == 2 and id(p) not in table_ids]
    blocks = [block for block in find_blocks(module) if next(block.children(), None) is not None]
    layers = [part for part in module.modules() if isinstance(part, nn.Linear)]
    is_tied = bool(layers) and id(layers[-1].weight) in table_ids
    if not (tables and blocks and matrices):
        return matrices if is_tied else matrices[:-1]
    if any(matrices[-1].shape == table.shape for table in tables):  # An output layer may be inside a block too.
        matrices.pop()
    in_blocks = {id(p) for block in blocks for p in block.parameters()}
    return [p for p in matrices if id(p) in in_blocks]


def describe_muon(module: nn.Module) -> str:
    """Return a line that says which parameters each optimizer updates, or raise an error if Muon has none."""
    hidden = {id(p) for p in _list_hidden_matrices(module) if p.requires_grad}
    if not hidden:
        raise UsageError(
            f"{flag('optimizer', 'muon')} updates the matrices between the embeddings and the output layer, but the "
            f"model trains none. Use {flag('optimizer', 'adamw')}."
        )
    others = {name: p for name, p in module.named_parameters() if p.requires_grad and id(p) not in hidden}
    names = [name for name, p in others.items() if p.ndim > 1]
    if vectors := len(others) - len(names):
        names.insert(0, format_count(vectors, "vector"))
    rest = f", and AdamW updates {format_name_list(names, 4)}" if names else ""
    return f"Muon updates {len(hidden):,} hidden {'matrix' if len(hidden) == 1 else 'matrices'}{rest}."
