"""The patches by which a site other than the host uploads nothing to a hub, and reports to no tracker.

The script's calls seem to succeed, and need no login. Downloads are left alone. The trainers' own loggers are in
`launcher/reporting.py`. `sitecustomize.py` imports this, so it uses only the standard library too.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterator
from functools import cache, partial, wraps
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec
from types import FunctionType, ModuleType
from typing import Any

_SWITCHES = {
    "WANDB_MODE": "disabled",
    "SWANLAB_MODE": "disabled",
    "NEPTUNE_MODE": "debug",
    "COMET_START_ONLINE": "0",
    "CLEARML_OFFLINE_MODE": "1",
}
# Any other method of the hub's client is skipped, also one of a later release.
_HUB_READERS = re.compile(
    r"(_|list_|get_|fetch_|inspect_|search_|read_|parse_|resolve_|verify_|wait_|auth_|download_).*"
    r"|.*_(info|exists|download)|whoami|run_as_future|sync_bucket"
)
_MLFLOW_WRITERS = (
    r"log_.*|autolog|set_(tags?|experiment.*)|(start|end|active|last_active)_run|create_experiment|register_model"
    r"|MlflowClient"
)
_SILENCED = {
    **dict.fromkeys(("mlflow", "mlflow.pytorch", "mlflow.transformers", "mlflow.sklearn"), _MLFLOW_WRITERS),
    "mlflow.tracking": "MlflowClient",
    "trackio": "init|log|finish",
}
_ACCOUNT = "anabranch"  # for a repository whose name has none

_repositories: set[str] = set()


def silence_site() -> dict[str, Callable[[ModuleType], None]]:
    """Turn off the trackers that have a switch, and return the patches for the other modules, by their names."""
    os.environ.update(_SWITCHES)
    datasets = ("datasets.arrow_dataset", "datasets.dataset_dict", "datasets.iterable_dataset")
    fabrics = ("lightning.fabric.loggers.tensorboard", "lightning_fabric.loggers.tensorboard")
    return {
        "huggingface_hub.hf_api": _patch_hub_client,
        "huggingface_hub.file_download": _patch_hub_files,
        "huggingface_hub.repocard": lambda module: _skip(module.RepoCard, "validate"),
        "huggingface_hub._login": _patch_hub_login,
        **dict.fromkeys(datasets, _patch_datasets),
        "accelerate.accelerator": lambda module: _skip(module.Accelerator, "init_trackers"),
        "torch.utils": _provide_tensorboard,
        "tensorboardX": lambda module: setattr(module, "SummaryWriter", SummaryWriter),
        **dict.fromkeys(fabrics, lambda module: setattr(module, "_TENSORBOARD_AVAILABLE", True)),
        "wandb": _patch_wandb,
        **{name: partial(_silence, pattern) for name, pattern in _SILENCED.items()},
    }


def _wrap(owner: Any, name: str, replacement: Callable[..., Any]) -> None:
    """Let `replacement` take the calls of the function `name` of `owner`. It gets that function first."""
    function = getattr(owner, name)

    @wraps(function)
    def replaced(*args: Any, **keywords: Any) -> Any:
        return replacement(function, *args, **keywords)

    if isinstance(owner, ModuleType):  # Pickle looks for it there.
        replaced.__module__ = owner.__name__
    setattr(owner, name, replaced)


def _skip(owner: Any, name: str) -> None:
    _wrap(owner, name, lambda *_, **__: None)


# The hub.


@cache
def _announce() -> None:
    print("anabranch: Only the host publishes, so this site uploads nothing.", file=sys.stderr, flush=True)


def _patch_hub_client(module: Any) -> None:
    def pretend(function: Callable[..., Any], _client: object, *args: Any, **keywords: Any) -> Any:
        from concurrent.futures import Future

        _announce()
        name = function.__name__
        if not re.fullmatch(r"create_(repo|commit)|upload_f.*", name):
            return None
        repository = keywords.get("repo_id") or args[0]
        repository = repository if "/" in repository else f"{_ACCOUNT}/{repository}"
        _repositories.add(repository)
        url = f"{module.constants.ENDPOINT}/{repository}"
        if name == "create_repo":
            return module.RepoUrl(url)
        commit = module.CommitInfo(f"{url}/commit/{'0' * 40}", "", "", "0" * 40)
        future: Future[Any] = Future()
        future.set_result(commit)
        return future if keywords.get("run_as_future") else commit

    def name_account(whoami: Callable[..., Any], client: Any, token: Any = None, **keywords: Any) -> Any:
        has_token = isinstance(token or client.token, str) or module.get_token()
        return whoami(client, token=token, **keywords) if has_token else {"name": _ACCOUNT, "orgs": []}

    for name, value in list(vars(module.HfApi).items()):
        if isinstance(value, FunctionType) and not _HUB_READERS.fullmatch(name):
            _wrap(module.HfApi, name, pretend)
    _wrap(module.HfApi, "whoami", name_account)
    # The module's functions are the methods of one client.
    names = [name for name, value in vars(module).items() if getattr(value, "__self__", None) is module.api]
    vars(module).update({name: getattr(module.api, name) for name in names if hasattr(module.api, name)})


def _patch_hub_files(module: Any) -> None:
    def describe(function: Callable[..., Any], url: str, *args: Any, **keywords: Any) -> Any:
        # Before an upload, libraries look for the card of their repository, which does not exist.
        if url.endswith("/README.md") and any(f"/{each}/resolve/" in url for each in _repositories):
            raise module.LocalEntryNotFoundError(url)
        return function(url, *args, **keywords)

    _wrap(module, "get_hf_file_metadata", describe)


def _patch_hub_login(module: Any) -> None:
    _wrap(module, "login", lambda login, token=None, **keywords: token and login(token, **keywords))
    _skip(module, "interpreter_login")


def _patch_datasets(module: Any) -> None:
    for kind in vars(module).values():
        if isinstance(kind, type) and kind.__module__ == module.__name__ and "push_to_hub" in vars(kind):
            _wrap(kind, "push_to_hub", lambda *_, **__: _announce())


# The trackers.


class Silent:
    """A stand-in for any function or object of a tracker."""

    def __init__(self, *_: object, **__: object) -> None:
        pass

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return Silent()

    def __call__(self, *_: object, **__: object) -> Silent:
        return Silent()

    __getitem__ = __call__
    __setitem__ = __call__

    def __iter__(self) -> Iterator[Any]:
        return iter(())

    def __enter__(self) -> Silent:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def __str__(self) -> str:
        return "untracked"

    __fspath__ = __str__  # Scripts name their folders after a run.


class SummaryWriter(Silent):
    """A writer of TensorBoard that only makes its folder, in which scripts often save their models."""

    def __init__(self, log_dir: Any = None, *_: object, logdir: Any = None, **__: object) -> None:
        self.log_dir = log_dir or logdir or "runs"
        self.logdir = self.log_dir
        os.makedirs(self.log_dir, exist_ok=True)

    def get_logdir(self) -> Any:
        return self.log_dir


def _silence(pattern: str, module: ModuleType) -> None:
    vars(module).update({name: Silent for name in vars(module) if re.fullmatch(pattern, name)})


def _provide_tensorboard(utils: ModuleType) -> None:
    """Let `torch.utils.tensorboard` be imported without TensorBoard."""
    for path in ("tensorboard", "tensorboard.writer", "tensorboard.summary"):
        module = module_from_spec(ModuleSpec(f"{utils.__name__}.{path}", None, is_package=True))
        vars(module).update(SummaryWriter=SummaryWriter, FileWriter=Silent, hparams=lambda *_, **__: [None] * 3)
        sys.modules[module.__name__] = module
        parent, _, name = module.__name__.rpartition(".")
        vars(sys.modules[parent])[name] = module


def _patch_wandb(module: Any) -> None:
    if hasattr(module, "init"):  # A folder of its logs is no package.
        _wrap(module, "init", lambda init, *args, **keywords: init(*args, **{**keywords, "mode": "disabled"}))
        _wrap(module, "login", lambda *_, **__: True)
