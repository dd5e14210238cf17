"""The results of a run: `model.safetensors`, `summary.json`, and the few lines that a person reads at the end."""

import hashlib
import json
import platform
from typing import Any

import torch
from torch import Tensor, nn

from anabranch import __version__
from anabranch.comm.processes import PROCESSES
from anabranch.data import Preparation
from anabranch.errors import CheckpointError
from anabranch.models import DBN
from anabranch.models.state import load_state_tensors, state_tensors
from anabranch.strategies import Hosting
from anabranch.strategies.parameter_server.quorum import LEFT_OUT
from anabranch.training.config.schema import Config
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.formatting import COLUMNS, counted, likelihood_lines, quoted, regression_text, wrapped
from anabranch.utils.tensorfile import tensors_from, write_tensors


def write_results(
    folder: RunDirectory | None,
    config: Config,
    hosting: Hosting | None,
    model: nn.Module,
    network: nn.Module | None,
    tasks: list[dict[str, Any]],
    test_error: float | None,
    process_seconds: float,
    earlier_seconds: float = 0.0,
    preparation: Preparation | None = None,
    metrics: dict[str, float | None] | None = None,
    scores: dict[str, Any] | None = None,
) -> dict[str, Any]:
    """Write `model.safetensors` and `summary.json`, if there is a folder for them; return the summary.

    Args:
        folder: of the run.
        config: all options, resolved.
        hosting: where the parameters were; None where every worker had its own.
        model: what was trained: a DBN, or another network.
        network: what classifies: the fine-tuned copy of a DBN, or `model` itself; None for an unsupervised run.
        tasks: summaries of the tasks, with their speeds.
        test_error: a fraction, or None without labels.
        process_seconds: how long this process has run, evaluation included.
        earlier_seconds: of the tasks' seconds those of processes before this one, of a run that was resumed.
        preparation: how the data were read, if that is known.
        metrics: further figures of the test part, if any were asked for.
        scores: of the test part beside the error, as the summary names them.
    """
    tensors = {
        prefix + name: tensor
        for prefix, module in _prefixes(model, network).items()
        for name, tensor in state_tensors(module).items()
    }
    metadata = {"model": config.model.model, "units": config.model.units, "anabranch": __version__}
    if folder:
        write_tensors(folder.model, tensors, {"anabranch": json.dumps(metadata)})
    seconds = sum(task["seconds"] for task in tasks)
    examples = sum(task["examples"] for task in tasks)
    summary = {
        "test_error": test_error,
        **(scores or {}),
        "measured_on": config.measured_on,
        "seconds": round(seconds, 6),
        "samples_per_second": round(examples / seconds, 1) if seconds else None,
        "examples": examples,
        "weights_sha256": weights_sha256(tensors),
        "data": config.data.data,
        "read": preparation.says if preparation else None,
        "not_used": list(preparation.notes) if preparation else [],
        "class_names": list(preparation.class_names) if preparation else [],
        "model": config.model.model,
        "strategy": config.parallel.strategy,
        "finetune_strategy": config.finetuning.finetune_strategy,
        "every": config.parallel.every,
        "compress": config.parallel.of_strategy().get("compress"),
        "workers": config.parallel.workers,
        "split": config.layout.span,
        "server": str(hosting or "none"),
        "servers": hosting.servers if hosting else 0,
        "data_servers": config.parallel.data_servers,
        "world": config.parallel.world,
        **({"processes": config.parallel.processes} if config.parallel.processes else {}),
        "seed": config.training.seed,
        "dtype": config.training.dtype,
        "threads": torch.get_num_threads(),
        "tasks": [task | {"seconds": round(task["seconds"], 6)} for task in tasks],
        "process_seconds": round(process_seconds, 3),
        "earlier_seconds": round(earlier_seconds, 6),
        "versions": {"anabranch": __version__, "torch": torch.__version__, "python": platform.python_version()},
    }
    if metrics:
        summary["metrics"] = metrics
    if folder:
        folder.write_summary(summary)
    return summary


def restore_finished(
    folder: RunDirectory, model: nn.Module, network: nn.Module | None, tasks: list[dict[str, Any]]
) -> None:
    """Load the stored model if the run had already finished with these `tasks`.

    Resuming a finished run then cannot change its model, even if the last checkpoint does not reproduce it.
    """
    try:
        summary = json.loads(folder.summary.read_text(encoding="utf-8"))
        tensors = tensors_from(folder.model.read_bytes(), folder.model)
        stored, now = ([(task["task"], task["examples"]) for task in each] for each in (summary["tasks"], tasks))
        if stored != now or weights_sha256(tensors) != summary["weights_sha256"]:
            return
    except (OSError, ValueError, KeyError, TypeError, CheckpointError):
        return  # there are no results yet, or they are damaged and will be written again
    for prefix, module in _prefixes(model, network).items():
        load_state_tensors(
            module, {name.removeprefix(prefix): x for name, x in tensors.items() if name.startswith(prefix)}
        )


def _prefixes(model: nn.Module, network: nn.Module | None) -> dict[str, nn.Module]:
    """Return the modules in `model.safetensors` by the prefixes of their tensors' names."""
    modules = {"dbn." if isinstance(model, DBN) else "network.": model}
    return modules if network is None else modules | {"network.": network}


def weights_sha256(tensors: dict[str, Tensor]) -> str:
    """One hash over the bytes of all tensors, in the order of their names."""
    digest = hashlib.sha256()
    for name in sorted(tensors):
        digest.update(name.encode())
        digest.update(tensors[name].detach().contiguous().view(-1).view(torch.uint8).numpy().data)
    return digest.hexdigest()


def sentences(summary: dict[str, Any], folder: RunDirectory) -> list[str]:
    """What a person wants to know at the end."""
    lines = []
    for task in summary["tasks"]:
        reached = f"{task['quantity']} {task['error']:.4g}"
        kept = f", weights of epoch {task['kept_epoch']} kept" if "kept_epoch" in task else ""
        figures = f"{counted(task['epochs'], 'epoch')}, {reached}, {task['seconds']:.1f} s{kept}"
        lines.append(f"  {task['task']:<22} {figures}")
    lines += [f"  {task['task']:<22} {task['remark']}" for task in summary["tasks"] if task.get("remark")]
    rate = summary["samples_per_second"] or 0.0
    lines.append(f"{summary['seconds']:.1f} s of training, {rate:,.0f} samples/s")
    lines += [f"  {task['task']:<22} {_speed(task)}" for task in summary["tasks"]]
    lines += [line for task in summary["tasks"] for line in _figures(task)]
    lines += [line for task in summary["tasks"] for line in _traffic(task)]
    every = f" every {summary['every']} steps" if summary["every"] else ""
    staff = describe_ranks(
        summary["workers"],
        summary["servers"],
        summary["world"],
        summary["threads"],
        summary.get("split", 1),
        summary.get("data_servers", 0),
        summary.get("processes"),
    )
    compressed = f", compressed ({summary['compress']})" if summary.get("compress") else ""
    then = f", then {summary['finetune_strategy']}" if summary.get("finetune_strategy") else ""
    lines.append(f"{summary['strategy']}{every}{compressed}{then}, {staff}")
    if found := summary.get("likelihood"):
        lines += [*wrapped(found["says"], COLUMNS), *(one for one in likelihood_lines(found) if one != answer(summary))]
    lines.append(f"results in {folder.path}:")
    lines.append("  summary.json, model.safetensors, steps.jsonl, config.toml, checkpoints/")
    lines.append(f"  tensorboard/ (tensorboard --logdir {quoted(folder.path)})" if folder.events.is_dir() else "")
    return [line for line in lines if line]


def answer(summary: dict[str, Any]) -> str:
    """How good the model is; nothing where it predicts nothing."""
    part, error = summary.get("measured_on", "test"), summary["test_error"]
    if "regression" in summary:
        return f"{part} {regression_text(summary['regression'])}"
    if error is None and "likelihood" in summary:
        return likelihood_lines(summary["likelihood"])[-1]
    return "" if error is None else f"{part} error {100 * error:.2f} %"


def describe_ranks(
    workers: int,
    servers: int,
    world: str,
    threads: int,
    split: int = 1,
    data_servers: int = 0,
    processes: int | None = None,
) -> str:
    """For example '2 workers, simulated world, 1 thread', '2 workers, 1 server, mpi world, 1 thread a process'."""
    each = " a process" if world in PROCESSES else ""
    serving = f", {counted(servers, 'server')}" if servers else ""
    serving += f" of {split} ranks" if split > 1 else ""
    serving += f", {counted(data_servers, 'data server')}" if data_servers else ""
    serving += f" on {processes} process{'es' * (processes > 1)}" if processes else ""
    return f"{counted(workers, 'worker')}{serving}, {world} world, {counted(threads, 'thread')}{each}"


def _figures(task: dict[str, Any]) -> list[str]:
    """What the strategy tells of the last epoch, a line each; what was left out is told of all epochs below."""
    figures = {name: x for name, x in task.get("figures", {}).items() if name != LEFT_OUT}
    shown = {name: format(x, "," if isinstance(x, int) else ".3g") for name, x in figures.items()}
    return [f"  {task['task']:<22} {name} {text}" for name, text in shown.items()]


def _traffic(task: dict[str, Any]) -> list[str]:
    """What a person wants to know of a task whose workers went at their own pace, a line each."""
    books = task.get("traffic")
    if not books:
        return []
    used, mean, most = books["examples"], books["mean_staleness"], max(map(int, books["staleness"]), default=0)
    lines = [f"{books['pushes']:,} pushes, {mean or 0:.2f} versions late on average, at most {most}"]
    if books["pushes_per_second"]:
        rates = f"{books['fetches_per_second']:,.0f} fetches/s, {books['pushes_per_second']:,.0f} pushes/s"
        lines.append(f"{rates}, {books['bytes_per_second'] / 1e6:,.0f} MB/s, workers waited {books['waiting']:.1%}")
    lines.append(f"{used['computed']:,} examples computed, {used['applied']:,} applied{_losses(books)}")
    if "left_out" in used:
        lines.append(f"{used['left_out']:,} left out of all epochs, which a quorum ended")
    return [f"  {task['task']:<22} {line}" for line in lines]


def _losses(books: dict[str, Any]) -> str:
    """What died, what went with it, and what was handed out twice therefore, or for being late."""
    dead, lost, copied = books["dead_workers"], books["examples"]["lost"], books.get("copied_portions", 0)
    names, servers = f"worker {', '.join(map(str, dead))}", ", ".join(map(str, books.get("dead_servers", [])))
    parts = [f"{lost:,} lost with {names}" if lost else f"{names} died" if dead else ""]
    parts.append(f"server {servers} died" if servers else "")
    parts.append(f"{counted(copied, 'portion')} handed out twice" if copied else "")
    return "".join(f", {part}" for part in parts if part)


def _speed(task: dict[str, Any]) -> str:
    rate, fraction = f"{task['samples_per_second'] or 0.0:,.0f} samples/s", task["fraction_of_limit"]
    if fraction is not None and fraction > 1:  # zeros were skipped
        return f"{rate}, {fraction:.2f} times dense matrix products"
    return rate if fraction is None else f"{rate}, {fraction:.2f} of the matrix products' limit"
