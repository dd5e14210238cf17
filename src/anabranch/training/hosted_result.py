"""The result of a hosted `anabranch train`, which a site takes if it arrives in a later training of the command.

It is a file with those files of the run that `predict` and `--init-from` read.
"""

import os
import re
import tempfile
from pathlib import Path

import torch

from anabranch.errors import CheckpointError
from anabranch.hosted.site import HostedSite
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import to_toml
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.files import make_folder, replacing
from anabranch.utils.notices import notice
from anabranch.utils.tensorfile import read_tensor_file, write_tensors

FORMAT = 1

_FORMAT_KEY = "run format"
_CONFIG = "config.toml"
_FILE = re.compile(r"data\.json|learned\.npz|model\.safetensors|summary\.json|tokenizer-copy/\w[\w.-]*")
_OF_SITE = ("join", "site", "token_file", "backup", "track", "out")
_PATHS = ("data", "test_data", "model", "tokenizer", "init_from")


def write_result(hosted: HostedSite, folder: RunDirectory, typed: Config) -> None:
    """Keep the finished run in `folder`, whose command has the `typed` options, if that is possible."""
    path = hosted.get_final_path()
    if path.exists() or not folder.summary.exists():
        return
    try:
        config = folder.read_config()
        # The run has made its paths absolute. Those of the command also hold at another site.
        paths = {name: typed[name] for name in _PATHS if os.sep in str(config[name])}
        config = config.with_options(**{name: Config()[name] for name in _OF_SITE}, **paths)
        tensors = {_CONFIG: torch.frombuffer(bytearray(to_toml(config).encode()), dtype=torch.uint8)}
        for each in (*folder.path.iterdir(), *folder.tokenizer.glob("*")):
            if _FILE.fullmatch(name := each.relative_to(folder.path).as_posix()) and each.is_file():
                tensors[name] = torch.from_file(str(each), size=each.stat().st_size, dtype=torch.uint8)
        make_folder(path.parent)
        write_tensors(path, tensors | {_FORMAT_KEY: torch.tensor(FORMAT)})
    except Exception as error:  # The run itself is complete.
        notice(f"This training's result was not kept for a site that arrives in a later one: {error}")


def take_result(path: Path, folder: RunDirectory) -> None:
    """Make `folder` the finished run that is stored at `path`, unless it is a finished run already."""
    if folder.summary.exists():
        return
    tensors = read_tensor_file(path)
    if _FORMAT_KEY not in tensors or int(tensors[_FORMAT_KEY]) > FORMAT:
        raise CheckpointError(f"{path} is of another command or a later release. Upgrade Anabranch, or pass --new.")
    with tempfile.TemporaryDirectory() as scratch:
        stored = RunDirectory(Path(scratch))
        stored.config.write_bytes(tensors[_CONFIG].numpy().tobytes())
        config = stored.read_config().with_options(out=str(folder.path))
    folder.create(config, overwrite=True)  # It has at most this site's part of the same training.
    for name in sorted(filter(_FILE.fullmatch, tensors), key=lambda name: name == folder.summary.name):
        make_folder((folder.path / name).parent)
        with replacing(folder.path / name) as partial:
            partial.write_bytes(tensors[name].numpy().data)
