"""Import paths of earlier releases, which programs and pickles still use."""

import importlib
import importlib.util
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType

ALIASES = {
    "api.integrations": "anabranch.integrations",
    "api.spread": "anabranch.loop",
    "cluster": "anabranch.simulation.cluster",
    "cluster.compute": "anabranch.simulation.cluster.workers",
    "cluster.description": "anabranch.simulation.cluster.description",
    "cluster.disturbances": "anabranch.simulation.cluster.description",
    "cluster.network": "anabranch.simulation.cluster.network",
    "cluster.network.costs": "anabranch.simulation.cluster.network",
    "cluster.pace": "anabranch.simulation.cluster.workers",
    "cluster.placement": "anabranch.simulation.cluster.workers",
    "comm.failures": "anabranch.comm.costs",
    "comm.ledger": "anabranch.comm.costs",
    "comm.membership": "anabranch.sites",
    "comm.membership.admission": "anabranch.sites.protocol.admission",
    "comm.membership.board": "anabranch.sites.transport.direct.store_client",
    "comm.membership.client": "anabranch.sites.transport.client",
    "comm.membership.group": "anabranch.sites.transport.direct.connections",
    "comm.membership.heartbeats": "anabranch.sites.log.heartbeats",
    "comm.membership.job": "anabranch.sites.log.job",
    "comm.membership.lane": "anabranch.sites.protocol.rounds",
    "comm.membership.layout": "anabranch.sites.protocol.layout",
    "comm.membership.member": "anabranch.sites.member",
    "comm.membership.mesh": "anabranch.sites.protocol.mesh",
    "comm.membership.monitor": "anabranch.sites.monitoring.monitor",
    "comm.membership.network": "anabranch.sites.transport.direct.network",
    "comm.membership.pace": "anabranch.sites.log.pace",
    "comm.membership.path": "anabranch.sites.transport.base",
    "comm.membership.peers": "anabranch.sites.transport.direct.peers",
    "comm.membership.progress": "anabranch.sites.monitoring.progress",
    "comm.membership.protocol": "anabranch.sites.protocol.rounds",
    "comm.membership.relay": "anabranch.sites.transport.relay",
    "comm.membership.relay.client": "anabranch.sites.transport.relay.client",
    "comm.membership.relay.dialer": "anabranch.sites.transport.relay.dialer",
    "comm.membership.relay.hub": "anabranch.sites.transport.relay.hub",
    "comm.membership.relay.keys": "anabranch.sites.transport.relay.keys",
    "comm.membership.relay.link": "anabranch.sites.transport.relay.link",
    "comm.membership.relay.messages": "anabranch.sites.transport.relay.messages",
    "comm.membership.relay.pages": "anabranch.sites.transport.relay.pages",
    "comm.membership.relay.port": "anabranch.sites.transport.relay.port",
    "comm.membership.relay.server": "anabranch.sites.transport.relay.server",
    "comm.membership.relay.streams": "anabranch.sites.transport.relay.streams",
    "comm.membership.relay.switch": "anabranch.sites.transport.relay.switch",
    "comm.membership.relay.tokens": "anabranch.sites.transport.relay.tokens",
    "comm.membership.settings": "anabranch.sites.settings",
    "comm.membership.store_client": "anabranch.sites.transport.direct.store_client",
    "comm.membership.system": "anabranch.sites.system",
    "comm.membership.transfer": "anabranch.sites.protocol.transfer",
    "comm.membership.verdicts": "anabranch.sites.log.verdicts",
    "comparison": "anabranch.experiments.comparison",
    "comparison.result": "anabranch.experiments.comparison.result",
    "data.checks": "anabranch.data.dataset",
    "data.column_fitting": "anabranch.data.tables.column_fitting",
    "data.column_summary": "anabranch.data.tables.column_summary",
    "data.columns": "anabranch.data.tables.columns",
    "data.dealing": "anabranch.data.sharding",
    "data.decoding": "anabranch.data.tables.decoding",
    "data.encoding": "anabranch.data.tables.encoding",
    "data.formats.table_schema": "anabranch.data.tables.schema",
    "data.formats.tables": "anabranch.data.tables",
    "data.origin": "anabranch.data.tensors",
    "data.program.frames": "anabranch.data.tables.frames",
    "data.separate_test": "anabranch.data.tables.separate_test",
    "evaluation": "anabranch.objectives.evaluation",
    "evaluation.partition": "anabranch.objectives.evaluation.partition",
    "experiments.planning": "anabranch.planning.interface",
    "experiments.report.planning": "anabranch.planning.report",
    "fields": "anabranch.utils.fields",
    "finished": "anabranch.api",
    "finished.density": "anabranch.api.density",
    "finished.predictor": "anabranch.api.predictor",
    "fitting": "anabranch",
    "fitting.interruption": "anabranch.api.interruption",
    "fitting.result": "anabranch.api.result",
    "fitting.spreading": "anabranch.loop.interface",
    "integrations.attachment": "anabranch.integrations.frameworks.attachment",
    "integrations.ddp_sites": "anabranch.integrations.frameworks.ddp_sites",
    "integrations.joined": "anabranch.integrations.frameworks.joined",
    "integrations.lightning_site": "anabranch.integrations.frameworks.lightning.site",
    "integrations.lightning_split": "anabranch.integrations.frameworks.lightning.split",
    "integrations.samplers": "anabranch.feed.loaders",
    "integrations.split": "anabranch.feed",
    "integrations.split.batches": "anabranch.feed.loop_order",
    "integrations.split.corrections": "anabranch.feed.weighing",
    "integrations.split.loader": "anabranch.feed.part_loader",
    "integrations.split.loop": "anabranch.feed.split_feed",
    "integrations.split.order": "anabranch.feed.part_loader",
    "integrations.split.source": "anabranch.feed.source",
    "integrations.spread": "anabranch.loop",
    "integrations.spread.wrappers": "anabranch.loop.wrappers",  # Users' pickled modules name its hooks.
    "integrations.trainer_patches": "anabranch.integrations.frameworks.transformers.patches",
    "integrations.trainer_split": "anabranch.integrations.frameworks.transformers.split",
    "kernels.products.trial": "anabranch.kernels.products.backends",
    "models.convolutional.layers": "anabranch.models.convolutional.description",
    "models.potts": "anabranch.models.rbm",
    "options": "anabranch.training.config",
    "options.config": "anabranch.training.config.schema",
    "options.layout": "anabranch.training.config.parallel",
    "options.model": "anabranch.training.config.model",
    "options.parallel": "anabranch.training.config.parallel",
    "server": "anabranch.strategies.parameter_server",
    "server.update": "anabranch.strategies.parameter_server.update",
    "simulation.cluster.accelerators": "anabranch.utils.accelerators",
    "simulation.parallelism.search": "anabranch.planning.layout_search",
    "simulation.planner": "anabranch.simulation.split_search",
    "simulation.planning": "anabranch.planning",
    "simulation.profiles.counter": "anabranch.models.operation_counter",
    "simulation.profiles.fused": "anabranch.models.meta_kernels",
    "simulation.profiles.modules": "anabranch.planning.module_profile",
    "simulation.profiles.sources": "anabranch.planning.model_sources",
    "simulation.profiles.transformer": "anabranch.planning.transformer_profile",
    "split": "anabranch.models.parallel",
    "split.layers": "anabranch.models.parallel.layers",
    "strategies.balance": "anabranch.strategies.sync.balance",
    "strategies.catalogue": "anabranch.strategies.registry.catalogue",
    "strategies.declaration": "anabranch.strategies.registry.declaration",
    "strategies.edits": "anabranch.strategies.runtime.edits",
    "strategies.evaluation_weights": "anabranch.strategies.runtime.evaluation_weights",
    "strategies.fragments": "anabranch.strategies.sync.fragments",
    "strategies.judged": "anabranch.strategies.runtime.evaluation_weights",
    "strategies.monitor": "anabranch.strategies.runtime.monitor",
    "strategies.native_allreduce": "anabranch.strategies.sync.native_allreduce",
    "strategies.outer": "anabranch.strategies.sync.outer",
    "strategies.overlap": "anabranch.strategies.sync.overlap",
    "strategies.own_pace": "anabranch.strategies.parameter_server",
    "strategies.own_pace.hosting": "anabranch.strategies.parameter_server.hosting",
    "strategies.own_pace.plan": "anabranch.strategies.parameter_server.plan",
    "strategies.own_pace.replica": "anabranch.strategies.parameter_server.replica",
    "strategies.parser": "anabranch.strategies.registry.parser",
    "strategies.rounds": "anabranch.strategies.sync.rounds",
    "strategies.sending": "anabranch.strategies.sync.sending",
    "strategies.shard": "anabranch.strategies.runtime.shard",
    "strategies.sharded_update": "anabranch.strategies.sync.sharded_update",
    "strategies.signs": "anabranch.strategies.sync.signs",
    "strategies.site_terms": "anabranch.job.shared_settings",
    "strategies.sites": "anabranch.job.elastic_group",
    "strategies.stopping": "anabranch.strategies.runtime.stopping",
    "strategies.sync.checksums": "anabranch.job.checksums",
    "strategies.sync.closing": "anabranch.job.closing",
    "strategies.sync.contribution": "anabranch.job.contribution",
    "strategies.sync.elastic_group": "anabranch.job.elastic_group",
    "strategies.sync.exact": "anabranch.job.exact_steps",
    "strategies.sync.interruption": "anabranch.job.interruption",
    "strategies.sync.job_steps": "anabranch.job.job_steps",
    "strategies.sync.joint_stopping": "anabranch.job.joint_stopping",
    "strategies.sync.last_bits": "anabranch.job.last_bits",
    "strategies.sync.model_meaning": "anabranch.job.model_meaning",
    "strategies.sync.opening": "anabranch.job.opening",
    "strategies.sync.shared_settings": "anabranch.job.shared_settings",
    "strategies.sync.site_mean": "anabranch.job.site_mean",
    "strategies.sync.site_state": "anabranch.job.site_state",
    "strategies.sync.site_statistics": "anabranch.job.site_statistics",
    "strategies.sync.tuner": "anabranch.job.tuner",
    "strategies.task": "anabranch.strategies.runtime.task",
    "strategies.task_state": "anabranch.strategies.runtime.task_state",
    "testing.checks": "anabranch.testing.tasks",
    "training.checkpoint_format": "anabranch.training.checkpoint.format",
    "training.checkpoint_loading": "anabranch.training.checkpoint.loading",
    "training.checkpoint_shards": "anabranch.training.checkpoint.shards",
    "training.checkpoint_writer": "anabranch.training.checkpoint.writer",
    "training.data": "anabranch.training.inputs.data",
    "training.data_servers": "anabranch.training.inputs.data_servers",
    "training.input_types": "anabranch.training.inspection.input_types",
    "training.label_counting": "anabranch.training.inspection.label_counting",
    "training.model_checks": "anabranch.training.inspection.model_checks",
    "training.own_loss": "anabranch.training.inspection.own_loss",
    "training.partitions": "anabranch.training.inputs.partitions",
    "training.placed": "anabranch.training.inputs.placed",
    "training.site": "anabranch.training.site_run",
    "training.text_data": "anabranch.training.inputs.text_data",
    "utils.backups": "anabranch.backup",
    "utils.bucket": "anabranch.backup.bucket",
}
"""Each former module path, relative to `anabranch`, and the module that now has its names."""

_MOVED_PACKAGES = ("api.integrations", "api.spread", "data.formats.tables", "simulation.planning")
"""The packages in `ALIASES` whose modules have kept their names."""


def _find_successor(name: str) -> str | None:
    parent, _, module = name.rpartition(".")
    if parent in _MOVED_PACKAGES and importlib.util.find_spec(successor := f"{ALIASES[parent]}.{module}"):
        return successor
    return ALIASES.get(name)


CALLBACK_ADVICE = (
    "Each framework has its own SpreadCallback. Import it from anabranch.integrations.transformers or from "
    "anabranch.integrations.lightning."
)


class _AliasImporter:  # not derived from `importlib.abc`, whose import would slow down every command
    """An importer that keeps old module paths working by forwarding attribute lookups to the renamed modules."""

    def find_spec(
        self, fullname: str, _path: Sequence[str] | None, _target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname == "anabranch.SpreadCallback":  # `from anabranch import` drops the text of an AttributeError.
            raise ImportError(CALLBACK_ADVICE)
        package, _, name = fullname.partition(".")
        successor = _find_successor(name) if package == "anabranch" else None
        if successor is None:
            return None
        return ModuleSpec(fullname, self, loader_state=successor, is_package=True)  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        """Return None, so that Python creates the module object in the default way."""

    def exec_module(self, module: ModuleType) -> None:
        # Sharing the successor's module object would share its `__path__`, and import its submodules a second time.
        assert module.__spec__ is not None
        successor = importlib.import_module(module.__spec__.loader_state)
        public = [name for name in dir(successor) if not name.startswith("_")]
        vars(module).update(
            __doc__=successor.__doc__,
            __all__=getattr(successor, "__all__", public),
            __getattr__=lambda name: getattr(successor, name),
            __dir__=lambda: dir(successor),
        )


def install_aliases() -> None:
    """Install the import hook that keeps the module paths of earlier releases working."""
    sys.meta_path.append(_AliasImporter())
