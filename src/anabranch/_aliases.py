"""Import paths of earlier releases, which programs and pickles still use."""

import importlib
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

ALIASES = {
    "cluster": "anabranch.simulation.cluster",
    "comparison": "anabranch.experiments.comparison",
    "comparison.result": "anabranch.experiments.comparison.result",
    "fields": "anabranch.utils.fields",
    "fitting": "anabranch",
    "fitting.spreading": "anabranch.api.spread.interface",
    "split": "anabranch.models.parallel",
    "split.layers": "anabranch.models.parallel.layers",
    "strategies.own_pace": "anabranch.strategies.parameter_server",
    "strategies.own_pace.hosting": "anabranch.strategies.parameter_server.hosting",
}
"""Each former module, relative to `anabranch`, and the module that now has its names."""


class _AliasImporter(MetaPathFinder, Loader):
    """An importer that makes each former module forward attribute lookups to its successor."""

    def find_spec(
        self, fullname: str, _path: Sequence[str] | None, _target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, _, name = fullname.partition(".")
        if package != "anabranch" or name not in ALIASES:
            return None
        return ModuleSpec(fullname, self, loader_state=ALIASES[name], is_package=True)

    def exec_module(self, module: ModuleType) -> None:
        # Sharing the successor's module object would share its `__path__`, and import its submodules a second time.
        assert module.__spec__ is not None
        successor = importlib.import_module(module.__spec__.loader_state)
        vars(module).update(
            __doc__=successor.__doc__, __getattr__=lambda name: getattr(successor, name), __dir__=lambda: dir(successor)
        )


def install_aliases() -> None:
    """Make the former modules importable."""
    sys.meta_path.append(_AliasImporter())
