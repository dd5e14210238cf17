"""The manual lists each function of another library that Anabranch replaces for the whole process."""

import ast
import os
import re
from pathlib import Path

import pytest

import anabranch
from anabranch.launcher.boot import anabranch_files, anabranch_publishing

ROOT = Path(anabranch.__file__).parent
MANUAL = Path(__file__).resolve().parents[1] / "docs/reference/replaced-functions.md"

# By file and target in the source, the names that the manual must have.
REPLACED = {
    "cli/main.py: warnings.showwarning": ["warnings.showwarning"],
    "comm/torch/mesh.py: sys.excepthook": ["sys.excepthook"],
    "distributed/backend.py: sys.excepthook": ["sys.excepthook"],
    "experiments/comparison/interface.py: warnings.showwarning": ["warnings.showwarning"],
    "check/patches.py: F.*": ["torch.nn.functional.dropout", "scaled_dot_product_attention"],
    "check/patches.py: LRScheduler.step": ["LRScheduler.step"],
    "check/patches.py: safetensors.torch.serialize_file": ["safetensors.torch.serialize_file"],
    "check/patches.py: torch.autograd.backward": ["torch.autograd.backward"],
    "check/patches.py: torch.save": ["torch.save"],
    "check/patches.py: torch.serialization.save": ["torch.serialization.save"],
    "feed/backward.py: torch.autograd.backward": ["torch.autograd.backward"],
    "launcher/attempts.py: builtins.open": ["open"],
    "launcher/attempts.py: io.open": ["io.open"],
    "launcher/attempts.py: os.*": ["os.rename", "os.replace"],
    "launcher/boot/anabranch_files.py: builtins.open": ["open"],
    "launcher/boot/anabranch_files.py: io.open": ["io.open"],
    "launcher/boot/anabranch_files.py: mmap.mmap": ["mmap.mmap"],
    "launcher/boot/anabranch_files.py: os.*": [
        f"os.{name}" for name in ("open", "mkdir", "remove", "unlink", "rmdir", "rename", "chmod", "truncate", "utime")
    ],
    "launcher/boot/anabranch_publishing.py: owner.*": ["HfApi", "RepoCard.validate", "wandb.init", "push_to_hub"],
    "launcher/boot/anabranch_seeds.py: module.get_preparation_data": ["multiprocessing.spawn.get_preparation_data"],
    "launcher/boot/anabranch_snapshot.py: os.listdir": ["os.listdir"],
    "launcher/boot/anabranch_snapshot.py: os.scandir": ["os.scandir"],
    "launcher/boot/anabranch_snapshot.py: SourceFileLoader.get_code": ["SourceFileLoader.get_code"],
    "launcher/boot/sitecustomize.py: os.environ.__class__": ["os.environ"],
    "launcher/hooks.py: sys.excepthook": ["sys.excepthook"],
    "launcher/hooks.py: torch.serialization.save": ["torch.serialization.save"],
    "loop/clip_calls.py: cell.cell_contents": ["clip_grad_norm_", "clip_grad_value_", "Accelerator.clip_grad_norm_"],
    "check/shown_sums.py: DataLoader.__iter__": ["DataLoader.__iter__"],
    "launcher/hooks.py: safetensors_torch.save_file": ["safetensors.torch.save_file"],
    "launcher/hooks.py: torch.save": ["torch.save"],
    "launcher/own_updates.py: safetensors.torch.serialize_file": ["safetensors.torch.serialize_file"],
    "launcher/own_updates.py: torch.save": ["torch.save"],
    "launcher/own_updates.py: torch.autograd.backward": ["torch.autograd.backward"],
    "launcher/own_updates.py: torch.autograd.grad": ["torch.autograd.grad"],
    "launcher/own_updates.py: torch.serialization.save": ["torch.serialization.save"],
    "launcher/reporting.py: kind.*": ["TrainingArguments.__post_init__", "TrainerState.init_training_references"],
    "launcher/reporting.py: kind.__init__": ["TensorBoardLogger", "WandbCallback"],
    "launcher/trainers.py: kind.__init__": ["ModelCheckpoint", "CSVLogger"],
    "launcher/trainers.py: module.Trainer.train": ["transformers.Trainer.train"],
    "launcher/trainers.py: module.TrainingArguments.__post_init__": ["TrainingArguments.__post_init__"],
    "launcher/trainers.py: package.Trainer.fit": ["lightning.Trainer.fit"],
    "sites/transport/tunnel/endpoint.py: builder.write": ["_UniffiRustBufferBuilder.write"],
}
# These only look alike. Each is a setting, or belongs to Anabranch or to a single object.
OTHERS = {
    "_exports.py: sys.modules[package].__class__",
    "cli/diagnostics/library.py: mpi4py.rc.initialize",
    "comm/simulated/scheduler.py: coroutine.wait",
    "comm/simulated/world.py: scheduler.on_death",
    "comm/simulated/world.py: scheduler.on_stop",
    "launcher/coordinator.py: server.read_tunnel",
    "sites/transport/relay/tickets.py: context.sni_callback",
    "data/tables/delimited.py: table.read_text",
    "experiments/process.py: sys.argv",
    "feed/shuffler.py: stream.set_epoch",
    "strategies/registry/declaration.py: kind.__setstate__",
    "integrations/frameworks/ddp_sites.py: wrapper.register_comm_hook",
    "integrations/frameworks/lightning/adapter.py: attachment.before_finishing",
    "integrations/frameworks/lightning/split.py: loop.*",
    "loop/site/hosted_training.py: process.find_open_step",
    "loop/saving/checkpoints.py: events.is_urgent",
    "loop/saving/checkpoints.py: events.should_stop",
    "strategies/runtime/shard.py: share.read_again",
    "loop/saving/checkpoints.py: progress.after_step",
    "loop/saving/checkpoints.py: progress.on_pass",
    "loop/saving/checkpoints.py: progress.before_first_batch",
    "loop/site/hosted_training.py: process.can_save",
    "loop/handle.py: process.on_save",
    "loop/handle.py: setup.events.total_steps",
    "launcher/trainers.py: process.end_check",
    "launcher/trainers.py: trainer.save_checkpoint",
    "launcher/trainers.py: trainer.strategy.training_step",
    "objectives/backprop.py: parameter.grad",
    "planning/rounds.py: optimizer.step",
    "sites/protocol/lobby.py: client.on_poll",
    "strategies/registry/declaration.py: kind.__init__",
    "training/site_run.py: membership.activity.get_saved_times",
    "utils/torch_modes.py: torch.backends.cudnn.allow_tf32",
}


def list_targets(node):
    """Return the owner, the attribute and the value of each assignment to an attribute in `node`."""
    if isinstance(node, ast.Assign):
        return [(x.value, x.attr, node.value) for x in node.targets if isinstance(x, ast.Attribute)]
    if isinstance(node, ast.Call) and re.fullmatch(r"setattr|.*patch\.object", ast.unparse(node.func)):
        owner, name, value = [*node.args, None, None][:3]
        return [(owner, name.value if isinstance(name, ast.Constant) else "*", value)]
    return []


def find_replacements(source):
    """Return each target in `source` that belongs to an imported library, or that gets a function and is not `self`."""
    nodes = list(ast.walk(ast.parse(source)))
    imports = [x for x in nodes if isinstance(x, ast.Import | ast.ImportFrom)]
    paths = {
        x.asname or x.name.partition(".")[0]: getattr(each, "module", x.name) for each in imports for x in each.names
    }
    foreign = {name for name, path in paths.items() if not (path or "").startswith("anabranch")}
    functions = {x.name for x in nodes if isinstance(x, ast.FunctionDef)}
    targets = set()
    for owner, name, value in (target for node in nodes for target in list_targets(node)):
        root = re.match(r"\w*", ast.unparse(owner))[0]
        is_partial = isinstance(value, ast.Call) and ast.unparse(value.func).endswith("partial")
        is_function = is_partial or isinstance(value, ast.Lambda) or getattr(value, "id", None) in functions
        if root in foreign or (is_function and root not in ("self", "cls")):
            targets.add(f"{ast.unparse(owner)}.{name}")
    return targets


@pytest.mark.parametrize(
    ("source", "target"),
    [
        ("import torch\ntorch.nn.Module.train = wrap(1)", "torch.nn.Module.train"),
        ("from torch.nn import functional as F\nsetattr(F, name, other)", "F.*"),
        ("def patch(module):\n  def fit(): pass\n  module.Trainer.fit = fit", "module.Trainer.fit"),
        ("setattr(owner, 'save', lambda: None)", "owner.save"),
    ],
)
def test_each_way_to_replace_a_function_is_found(source, target):
    assert find_replacements(source) == {target}


@pytest.mark.slow
@pytest.mark.core
def test_source_replaces_only_the_listed_functions():
    texts = {path.relative_to(ROOT).as_posix(): path.read_text("utf-8") for path in ROOT.rglob("*.py")}
    targets = {f"{name}: {target}" for name, text in texts.items() for target in find_replacements(text)}
    assert targets - OTHERS == REPLACED.keys()


def test_manual_names_each_library_that_the_boot_files_patch(monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    manual = MANUAL.read_text("utf-8")
    libraries = {name.partition(".")[0] for name in anabranch_publishing.silence_site()} - {"lightning_fabric"}
    writers = {f"{module}.{name}" for module, (name, _) in anabranch_files._NATIVE_WRITERS.items()}
    assert [name for name in {*libraries, *writers, *os.environ} if name.lower() not in manual.lower()] == []


def test_manual_names_each_of_them():
    manual = MANUAL.read_text("utf-8")
    assert [name for names in REPLACED.values() for name in names if f"`{name}`" not in manual] == []
