"""The results of a run: `model.safetensors`, `summary.json`, and the closing lines that are printed for the user."""

import hashlib
import json
import platform
import re
from typing import Any

import torch
from torch import Tensor, nn

from anabranch import __version__
from anabranch.comm.processes import PROCESS_BACKENDS
from anabranch.data import Preparation
from anabranch.data.preparation import NO_TEST_SET
from anabranch.errors import CheckpointError
from anabranch.models import DBN
from anabranch.models.state import load_state_tensors, state_tensors
from anabranch.sites import describe_balance
from anabranch.strategies import Hosting
from anabranch.strategies.parameter_server.quorum import LEFT_OUT
from anabranch.training.config.schema import Config
from anabranch.training.run_directory import RunDirectory, describe_sites
from anabranch.utils.copy_on_write import read_bytes
from anabranch.utils.formatting import (
    COLUMNS,
    METRIC_LABELS,
    escape_unprintable,
    format_count,
    format_likelihood_lines,
    format_link_usage,
    format_mfu_peak,
    format_regression_metrics,
    format_throughput,
    shell_quote,
    wrap_lines,
)
from anabranch.utils.plain_values import to_plain
from anabranch.utils.platforms import delete_file
from anabranch.utils.tensorfile import read_tensor_file, write_tensors

SCORE_DOUBT = "score_doubt"
"""The key of the sentence that says why the test score may be too good, if there is a reason."""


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
    module_record: dict[str, str] | None = None,
) -> dict[str, Any]:
    """Build and return the run's summary. If `folder` is given, also write `model.safetensors` and `summary.json`.

    Args:
        folder: The run directory, or None to write nothing.
        config: The resolved options.
        hosting: Placement of the shared parameters, or None if every worker had its own parameters.
        model: The trained model: a DBN or another network.
        network: The supervised network: the fine-tuned copy of a DBN, `model` itself, or None for an unsupervised run.
        tasks: Summary of each training task, including its throughput.
        test_error: Test error as a fraction, or None without labels.
        process_seconds: Running time of this process, including evaluation.
        earlier_seconds: Training time spent before the run was resumed. The tasks' times include it.
        preparation: Description of how the data were read and preprocessed, if known.
        metrics: Additional test metrics that the user requested.
        scores: Built-in test metrics other than the error, and speeds in tokens, by their keys in the summary.
        module_record: The metadata by which the weights recognize a user's module.
    """
    tensors = {
        prefix + name: tensor
        for prefix, module in _get_modules_by_prefix(model, network).items()
        for name, tensor in state_tensors(module).items()
    }
    metadata = {"model": config.model.model, "units": config.model.units, "anabranch": __version__}
    if folder:
        write_tensors(folder.model, tensors, (module_record or {}) | {"anabranch": json.dumps(metadata)})
        delete_file(folder.frozen, missing_ok=True)
    seconds = sum(task["seconds"] for task in tasks)
    examples = sum(task["examples"] for task in tasks)
    summary = {
        "test_error": test_error,
        **(scores or {}),
        "measured_on": config.evaluation_split,
        "seconds": round(seconds, 6),
        "samples_per_second": round(examples / seconds, 1) if seconds else None,
        "examples": examples,
        "weights_sha256": weights_sha256(tensors),
        "data": config.data.data,
        "read": preparation.description if preparation else None,
        "not_used": list(preparation.notes) if preparation else [],
        "class_names": list(preparation.class_names) if preparation else [],
        "model": config.model.model,
        "strategy": (scores or {}).get("strategy") or to_plain(config.parallel.strategy),  # A site knows its job's.
        "finetune_strategy": config.finetuning.finetune_strategy,
        "every": config.parallel.every,
        "compress": config.parallel.explicit_strategy_options().get("compress"),
        "workers": config.parallel.workers,
        "split": config.layout.span,
        "server": str(hosting or "none"),
        "servers": hosting.servers if hosting else 0,
        "data_servers": config.parallel.data_servers,
        "world": config.parallel.backend,
        **({"processes": config.parallel.processes} if config.parallel.processes else {}),
        **({"site": config.parallel.site} if config.parallel.site else {}),
        "seed": to_plain(config.training.seed),
        "dtype": config.training.dtype,
        "threads": torch.get_num_threads(),
        "tasks": [task | {"seconds": round(task["seconds"], 6)} for task in tasks],
        "process_seconds": round(process_seconds, 3),
        "earlier_seconds": round(earlier_seconds, 6),
        "versions": {"anabranch": __version__, "torch": torch.__version__, "python": platform.python_version()},
    }
    if metrics:
        summary["metrics"] = metrics
    if preparation and NO_TEST_SET in preparation.notes and config.evaluation_split == "test":
        summary[SCORE_DOUBT] = NO_TEST_SET
    if folder:
        folder.write_summary(summary)
    return summary


def restore_finished(
    folder: RunDirectory, model: nn.Module, network: nn.Module | None, tasks: list[dict[str, Any]]
) -> bool:
    """Load the saved final weights into the model if the resumed run had already finished, and return whether it had.

    The stored summary must list the same training `tasks`.

    Resuming a finished run then cannot change its model, even if the last checkpoint does not reproduce it.
    """
    try:
        summary = json.loads(folder.summary.read_text(encoding="utf-8"))
        tensors = read_tensor_file(folder.model)
        stored, current = (
            [(task["task"], task["examples"]) for task in task_list] for task_list in (summary["tasks"], tasks)
        )
        if stored != current or weights_sha256(tensors) != summary["weights_sha256"]:
            return False
    except (OSError, ValueError, KeyError, TypeError, CheckpointError):
        return False  # there are no results yet, or they are damaged and will be written again
    for prefix, module in _get_modules_by_prefix(model, network).items():
        load_state_tensors(
            module, {name.removeprefix(prefix): x for name, x in tensors.items() if name.startswith(prefix)}
        )
    return True


def _get_modules_by_prefix(model: nn.Module, network: nn.Module | None) -> dict[str, nn.Module]:
    """Map each tensor name prefix in `model.safetensors` to the module that is stored under it."""
    modules = {"dbn." if isinstance(model, DBN) else "network.": model}
    return modules if network is None else modules | {"network.": network}


def weights_sha256(tensors: dict[str, Tensor]) -> str:
    """Return the SHA-256 hash of the names and bytes of all tensors, sorted by name."""
    digest = hashlib.sha256()
    for name in sorted(tensors):
        digest.update(name.encode())
        digest.update(read_bytes(tensors[name]).data)
    return digest.hexdigest()


def format_summary_lines(summary: dict[str, Any], folder: RunDirectory, *, verbose: bool = False) -> list[str]:
    """Format the lines that are printed at the end of a run: losses, throughput, setup and output files.

    Ordinary training in one process shows the speed of each task and the strategy only if `verbose` is set.
    Without it, an asynchronous DBN has one row per layer, and the totals of its traffic.
    """
    lines, is_detailed = [], verbose or not _is_ordinary_training(summary)
    for task in summary["tasks"]:
        # After a number of steps, it would read as the loss of the last one.
        final_loss = f"{'mean ' if 'steps' in task else ''}{task['quantity']} {task['error']:.4g}"
        best_epoch_text = "".join(
            f", kept {unit} {task[f'kept_{unit}']}" for unit in ("epoch", "step") if f"kept_{unit}" in task
        )
        length = format_count(task["steps"], "step") if "steps" in task else format_count(task["epochs"], "epoch")
        task_text = f"{length}, {final_loss}, {task['seconds']:.1f} s{best_epoch_text}"
        lines.append(f"  {task['task']:<22} {task_text}")
    lines += [f"  {task['task']:<22} {task['remark']}" for task in summary["tasks"] if task.get("remark")]
    rate = summary["samples_per_second"] or 0.0
    tokens = f", {format_throughput(summary['tokens_per_second'])} tokens/s" if summary.get("tokens_per_second") else ""
    place = " at this site" if folder.read_membership() else ""
    lines.append(f"{summary['seconds']:.1f} s of training, {format_throughput(rate)} samples/s{tokens}{place}")
    lines += (
        wrap_lines(f"MFU {summary['mfu']:.1%} of {format_mfu_peak(summary)}", COLUMNS) if summary.get("mfu") else []
    )
    tasks = summary["tasks"]
    traffics = [task["traffic"] for task in tasks if task.get("traffic")]
    shows_totals = len(traffics) > 1 and not verbose
    if is_detailed and not shows_totals:
        speeds = [f"  {task['task']:<22} {line}" for task in tasks for line in _format_speed(task, verbose=verbose)]
        lines += speeds if verbose or len(speeds) > 1 else []  # A single line would repeat the total.
    lines += [line for task in summary["tasks"] for line in _format_strategy_metrics(task)]
    if shows_totals:
        lines += _format_total_traffic(traffics)
    lines += [line for task in tasks if not shows_totals or _was_disturbed(task) for line in _format_traffic(task)]
    links = {task["task"]: format_link_usage(task["link"]) for task in tasks if "link" in task}
    if len(links) > 1:
        lines += ["between sites:", *(f"  {name:<22} {text}" for name, text in links.items())]
    else:
        lines += [f"  {'between sites':<22} {text}" for text in links.values()]
    every = f" every {summary['every']} steps" if summary["every"] else ""
    ranks_text = describe_ranks(
        summary["workers"],
        summary["servers"],
        summary["world"],
        summary["threads"],
        summary.get("split", 1),
        summary.get("data_servers", 0),
        summary.get("processes"),
        summary.get("site"),
    )
    compressed = f", compressed ({summary['compress']})" if summary.get("compress") not in (None, "none") else ""
    finetuning_text = f", fine-tuned with {summary['finetune_strategy']}" if summary.get("finetune_strategy") else ""
    if is_detailed:
        lines.append(f"{summary['strategy']}{every}{compressed}{finetuning_text}, {ranks_text}")
    if sites := describe_sites(membership := folder.read_membership()):
        lines += wrap_lines(sites, COLUMNS)
        unit = "tokens" if summary.get("tokens_per_second") else "examples"
        if balance := describe_balance(membership, unit):
            lines += wrap_lines(balance, COLUMNS)
    lines += _format_site_results(summary)
    lines += wrap_lines(summary.get(SCORE_DOUBT, ""), COLUMNS)
    if likelihood := summary.get("likelihood"):
        lines += [
            *wrap_lines(likelihood["says"], COLUMNS),
            *(text for text in format_likelihood_lines(likelihood) if text != format_main_result(summary)),
        ]
    lines.append(_format_loss(summary, "validation", "validation"))
    lines.append(f"results in {folder.path}:")
    lines.append("  summary.json, model.safetensors, steps.jsonl, config.toml, checkpoints/")
    lines.append(f"  {folder.membership.name} (the sites in each round)" if folder.membership.is_file() else "")
    lines.append(f"  tensorboard/ (tensorboard --logdir {shell_quote(folder.path)})" if folder.events.is_dir() else "")
    return [line for line in lines if line]


def _format_site_results(summary: dict[str, Any]) -> list[str]:
    """Format the main result of each site on its own examples, and their weighted mean."""

    def describe(results: dict[str, Any]) -> str:
        main = {name: results.get(name) for name in ("test_error", "test_loss")}
        return format_main_result(main | {"measured_on": summary["measured_on"]})

    lines = [
        f"  at {escape_unprintable(site):<19} {describe(results)} on {format_count(results['examples'], 'example')}"
        for site, results in summary.get("site_results", {}).items()
    ]
    return [*lines, f"  {'weighted mean':<22} {describe(summary['mean_over_sites'])}"] if lines else []


def _is_ordinary_training(summary: dict[str, Any]) -> bool:
    """Return whether one process trained alone, with the default strategy and none of its options."""
    is_default = (summary["strategy"], summary["world"], summary["workers"]) == ("averaging", "single", 1)
    return is_default and not any(summary.get(key) for key in ("every", "compress", "finetune_strategy"))


def format_main_result(summary: dict[str, Any]) -> str:
    """Format the run's main result, such as "test error 5.82%". Return "" if the model was not evaluated."""
    split, error = summary.get("measured_on", "test"), summary["test_error"]
    if "regression" in summary:
        text = f"{split} {format_regression_metrics(summary['regression'])}"
    elif error is None and "likelihood" in summary:
        text = format_likelihood_lines(summary["likelihood"])[-1]
    else:
        text = _format_loss(summary, "test", split) if error is None else f"{split} error {100 * error:.2f}%"
    return f"{text} (may be too good)" if text and SCORE_DOUBT in summary else text


def _format_loss(summary: dict[str, Any], prefix: str, split: str) -> str:
    """Format the loss and perplexity whose keys begin with `prefix`, or return "" if the summary has none."""
    loss, perplexity = summary.get(f"{prefix}_loss"), summary.get(f"{prefix}_perplexity")
    if loss is None:
        return ""
    return f"{split} loss {loss:.4g}" + ("" if perplexity is None else f", perplexity {perplexity:,.2f}")


def describe_ranks(
    workers: int,
    servers: int,
    backend: str,
    threads: int,
    split: int = 1,
    data_servers: int = 0,
    processes: int | None = None,
    site: str | None = None,
) -> str:
    """Describe a run's ranks and backend, such as "2 workers, 1 server, mpi backend, 1 thread per process".

    A `site` is named instead of counted, because its job has more workers than this run.
    """
    per_process = " per process" if backend in PROCESS_BACKENDS else ""
    if site:
        name = re.sub(r"^(\d+)/(\d+)$", r"\1 of \2", site)
        ranks = f", {split} ranks, {backend} backend" if split > 1 else ""
        return f"site {name}{ranks}, {format_count(threads, 'thread')}{per_process}"
    details = f", {format_count(servers, 'server')}" if servers else ""
    details += f" of {split} ranks" if split > 1 else ""
    details += f", {format_count(data_servers, 'data server')}" if data_servers else ""
    details += f" on {processes} process{'es' if processes > 1 else ''}" if processes else ""
    return (
        f"{format_count(workers, 'worker')}{details}, {backend} backend, {format_count(threads, 'thread')}{per_process}"
    )


def _format_strategy_metrics(task: dict[str, Any]) -> list[str]:
    """Format the strategy-specific metrics of the last epoch, one per line.

    The count of skipped examples is omitted, because `_format_traffic` reports it.
    """
    metrics = {name: x for name, x in task.get("figures", {}).items() if name != LEFT_OUT}
    formatted = {name: format(x, "," if isinstance(x, int) else ".3g") for name, x in metrics.items()}
    return [f"  {task['task']:<22} {METRIC_LABELS.get(name, name)} {text}" for name, text in formatted.items()]


def _format_total_traffic(traffics: list[dict[str, Any]]) -> list[str]:
    """Format the staleness and the example counts of several asynchronous tasks together."""
    pushes = sum(traffic["pushes"] for traffic in traffics)
    mean = sum(traffic["pushes"] * (traffic["mean_staleness"] or 0) for traffic in traffics) / max(pushes, 1)
    maximum = max((int(staleness) for traffic in traffics for staleness in traffic["staleness"]), default=0)
    computed = sum(traffic["examples"]["computed"] for traffic in traffics)
    applied = sum(traffic["examples"]["applied"] for traffic in traffics)
    return [
        f"{pushes:,} pushes, mean staleness {mean:.2f}, maximum {maximum}",
        f"{computed:,} examples computed, {applied:,} applied",
    ]


def _was_disturbed(task: dict[str, Any]) -> bool:
    """Return whether an asynchronous task lost a rank, or skipped or repeated examples."""
    if not (traffic := task.get("traffic")):
        return False
    return bool(_format_failures(traffic)) or "left_out" in traffic["examples"]


def _format_traffic(task: dict[str, Any]) -> list[str]:
    """Format the staleness, traffic and example counts of asynchronous training. Return no lines if synchronous."""
    traffic = task.get("traffic")
    if not traffic:
        return []
    examples, mean, maximum = (
        traffic["examples"],
        traffic["mean_staleness"],
        max(map(int, traffic["staleness"]), default=0),
    )
    lines = [f"{traffic['pushes']:,} pushes, mean staleness {mean or 0:.2f}, maximum {maximum}"]
    if traffic["pushes_per_second"]:
        rates = ", ".join(f"{format_throughput(traffic[f'{x}_per_second'])} {x}/s" for x in ("fetches", "pushes"))
        lines.append(f"{rates}, {traffic['bytes_per_second'] / 1e6:,.0f} MB/s")
        lines.append(f"workers waited {traffic['waiting']:.1%} of the time")
    lines.append(
        f"{examples['computed']:,} examples computed, {examples['applied']:,} applied{_format_failures(traffic)}"
    )
    if "left_out" in examples:
        lines.append(f"{examples['left_out']:,} skipped because a quorum ended epochs early")
    return [f"  {task['task']:<22} {line}" for line in lines]


def _format_failures(traffic: dict[str, Any]) -> str:
    """Return text for the run summary that lists failed ranks, lost examples and reassigned work.

    Work is reassigned after a failure or a delay.
    """
    failed_workers, lost, reassigned = (
        traffic["dead_workers"],
        traffic["examples"]["lost"],
        traffic.get("copied_portions", 0),
    )
    names, servers = (
        f"worker {', '.join(map(str, failed_workers))}",
        ", ".join(map(str, traffic.get("dead_servers", []))),
    )
    parts = [f"{lost:,} lost when {names} failed" if lost else f"{names} failed" if failed_workers else ""]
    parts.append(f"server {servers} failed" if servers else "")
    parts.append(f"{format_count(reassigned, 'portion')} assigned twice" if reassigned else "")
    return "".join(f", {part}" for part in parts if part)


def _format_speed(task: dict[str, Any], *, verbose: bool) -> list[str]:
    """Format a task's throughput and its share of the peak, if measured. `verbose` adds the rates of operations."""
    rate = f"{format_throughput(task['samples_per_second'] or 0.0)} samples/s"
    if task.get("peak_gflop_per_second") is None or task["fraction_of_limit"] is None:
        return [rate]
    executed, peak, dense = (_format_rate(task[f"{kind}gflop_per_second"]) for kind in ("executed_", "peak_", ""))
    operations = f"{executed} of {peak} GFLOP/s, {dense} counting skipped zeros"
    return [f"{rate}, {task['fraction_of_limit']:.0%} of peak matmul speed", *([operations] if verbose else [])]


def _format_rate(gflops: float) -> str:
    return f"{gflops:,.0f}" if gflops >= 10 else f"{gflops:.2g}"
