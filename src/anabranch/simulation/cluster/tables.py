"""Former names of two functions of `anabranch.utils.toml`."""

from anabranch.utils.toml import dump_dataclass, load_dataclass

build, tables = load_dataclass, dump_dataclass
