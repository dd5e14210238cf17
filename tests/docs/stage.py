"""The sandbox in which a page runs: an empty directory, small datasets, and stand-ins for cluster programs."""

import gzip
import os
import shutil
import stat
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import matplotlib
import numpy as np
import numpy.typing as npt
import scipy.io
from cluster_standins import NAMES, REAL_PATH, SCRATCH
from markdown_pages import ROOT
from PIL import Image
from platformdirs import user_cache_path
from sklearn.datasets import load_digits
from warm_python import python

FILE_TOOLS = ("cat", "chmod", "cp", "ls", "mkdir", "mv", "rm")
TOOLS = (*FILE_TOOLS, "basename", "dirname", "env", "grep", "head", "hostname", "sed", "sh", "sleep")
"""Standard programs that scripts may call. Calling any other program fails the test."""

MAPPED_PATHS = ("/scratch", "/shared", "/path/to")
"""Absolute paths used in the docs. Each is mapped to a directory in the sandbox."""

USER_DATA = "mine.npz"
"""Example user data: four 8x8 images."""

USER_IMAGES = "pictures"
"""Example user data: a folder of images, with a subfolder for each class."""

HUB_MODEL = "distilbert/distilgpt2"
"""The Hugging Face model of the examples. A folder of this name takes precedence over the hub."""

TRAIN, TEST = 5120, 100  # enough for 1,024 workers with 5 examples each, or 40 workers with a minibatch of 125
Bytes = npt.NDArray[np.uint8]


class Stage:
    """The sandbox directory of one page.

    Attributes:
        here: Working directory of the commands. Initially it holds only the example user data.
        environment: Environment variables of the commands.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.here = folder / "here"
        programs, data = folder / "bin", folder / "data"
        for item in (self.here, programs, folder / "home/anabranch/bin", folder / "tmp"):
            item.mkdir(parents=True)
        (folder / "home/anabranch/bin/activate").touch()  # scripts source this file
        write_data(data)
        np.savez(self.here / USER_DATA, x=np.zeros((4, 64), dtype=np.float32), y=np.arange(4))
        (self.here / "book.txt").write_text("It was a dark and stormy night.\n" * 64)
        (folder / "home/data").symlink_to(data)
        _share_autotuning(folder / "home")
        for place in MAPPED_PATHS:
            (self._sandbox_path(place)).mkdir(parents=True)
            (self._sandbox_path(place) / "data").symlink_to(data)
        _write_programs(programs)
        self.environment: Mapping[str, str] = {
            "ANABRANCH_DATA": str(data),
            "ANABRANCH_PAGES": "none",
            "HOME": str(folder / "home"),
            "MPLCONFIGDIR": matplotlib.get_configdir(),  # avoid rebuilding the font cache
            "OMP_NUM_THREADS": "1",
            "SLURM_JOB_ID": "1",
            "USER": "you",
            REAL_PATH: os.environ["PATH"],
            SCRATCH: str(folder / "tmp"),
        }
        self.path = str(programs)

    def _sandbox_path(self, place: str) -> Path:
        return self._folder / place.strip("/")

    def remap_paths(self, text: str) -> str:
        """Return `text` with the absolute paths of the docs replaced by their sandbox directories."""
        for place in MAPPED_PATHS:
            text = text.replace(place, str(self._sandbox_path(place)))
        return text


def _share_autotuning(home: Path) -> None:
    """Link the timings of matrix products into a new home folder, so that each page does not measure them again."""
    timings = user_cache_path("anabranch") / "products"
    with suppress(OSError):  # the real home folder may be read-only
        timings.mkdir(parents=True, exist_ok=True)
        (home / ".cache/anabranch").mkdir(parents=True)
        (home / ".cache/anabranch/products").symlink_to(timings)


def write_data(folder: Path) -> None:
    """Write small datasets with the shapes and file formats of MNIST and the Coursera digits."""
    digits = load_digits()
    images = np.resize(digits.images, (TRAIN + TEST, 8, 8))  # repeats the images as needed
    labels = np.resize(digits.target, TRAIN + TEST).astype(np.uint8)
    pixels = (images * (255 / 16)).astype(np.uint8)
    large = _enlarged(pixels, 3)
    (folder / "coursera_digits").mkdir(parents=True)
    coursera = {"X": _enlarged(pixels, 2).transpose(0, 2, 1).reshape(-1, 400), "y": np.where(labels == 0, 10, labels)}
    scipy.io.savemat(folder / "coursera_digits/ex4data1.mat", coursera)
    (folder / "mnist").mkdir(parents=True)
    for name, rows in (("train", slice(TRAIN)), ("t10k", slice(TRAIN, None))):
        _write_idx(folder / "mnist" / f"{name}-images-idx3-ubyte.gz", large[rows])
        _write_idx(folder / "mnist" / f"{name}-labels-idx1-ubyte.gz", labels[rows])


def write_images(folder: Path) -> None:
    """Write 200 digits as `CLASS/*.png`."""
    digits = load_digits()
    for index, label in enumerate(digits.target[:200]):
        (folder / str(label)).mkdir(parents=True, exist_ok=True)
        Image.fromarray((digits.images[index] * (255 / 16)).astype(np.uint8)).save(folder / f"{label}/{index}.png")


def write_hub_model(folder: Path) -> None:
    """Write a tiny GPT-2 with a tokenizer of characters, so that the examples download nothing."""
    import tokenizers
    import transformers

    characters = tokenizers.Tokenizer(tokenizers.models.BPE({chr(code): code for code in range(128)}, []))
    characters.decoder = tokenizers.decoders.Fuse()
    transformers.PreTrainedTokenizerFast(tokenizer_object=characters).save_pretrained(folder)
    sizes = {"vocab_size": 128, "n_positions": 128, "n_embd": 16, "n_layer": 1, "n_head": 2}
    config = transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)


def _enlarged(images: Bytes, factor: int) -> Bytes:
    """Upscale 8x8 images by `factor` and pad them by 2 pixels, giving 28x28 or 20x20."""
    squares = np.kron(images, np.ones((1, factor, factor), dtype=np.uint8))
    return np.pad(squares, ((0, 0), (2, 2), (2, 2)))


def _write_idx(path: Path, values: Bytes) -> None:
    head = bytes([0, 0, 8, values.ndim]) + b"".join(size.to_bytes(4, "big") for size in values.shape)
    path.write_bytes(gzip.compress(head + values.tobytes(), 1))


def _write_programs(folder: Path) -> None:
    docs = ROOT / "tests/docs"
    real_path = f'PATH="${REAL_PATH}"'
    wrappers = {
        "anabranch": f'{real_path} exec "{python()}" "{docs / "shortened.py"}" "$@"',
        "python": f'{real_path} exec "{python()}" "$@"',
    }
    wrappers |= {name: f'exec "{sys.executable}" "{docs / "cluster_standins.py"}" {name} "$@"' for name in NAMES}
    for name, line in wrappers.items():
        (folder / name).write_text(f"#!/bin/sh\n{line}\n")
        (folder / name).chmod(stat.S_IRWXU)
    for name in TOOLS:
        if tool_path := shutil.which(name):
            (folder / name).symlink_to(tool_path)
