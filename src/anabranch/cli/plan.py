"""`anabranch plan`: predict the time, traffic and memory of each strategy for a model on a cluster."""

import dataclasses
import inspect
import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal

import tyro
from rich.console import Console
from rich.text import Text

import anabranch
from anabranch.api.report.html import write_html
from anabranch.api.report.output import REPORT_FILE, try_writing_report
from anabranch.errors import UsageError
from anabranch.experiments.output import write_html_report
from anabranch.planning.report import build_plan_page, is_plan_report
from anabranch.planning.result import PLAN_FILE, Plan, check_plan_replaceable
from anabranch.planning.scripts import name_folders
from anabranch.planning.summary import format_summary
from anabranch.planning.table import list_join_blocks
from anabranch.planning.verdict import find_best
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.command_line import parse_options
from anabranch.utils.formatting import COLUMNS, capitalize_first, escape_unprintable, wrap_lines
from anabranch.utils.notices import reporting_replaced
from anabranch.utils.output import print_line, print_lines
from anabranch.utils.status import printing_status

EXAMPLE_MODEL, EXAMPLE_CLUSTER, EXAMPLE_TOKENS = "7B", "h100-sites", "1T"
DESCRIPTION = f"""\
Nothing is trained and no weights are allocated. A worker is a group of GPUs, by default a site. The strategy runs
between the workers. Parallelism inside a worker is modeled. It is the fastest that `anabranch train` executes, unless
you describe that of your own loop. The plan saves the commands that run it as scripts.

Without --model, it plans an example: {EXAMPLE_MODEL} parameters and {EXAMPLE_TOKENS} tokens on {EXAMPLE_CLUSTER}.
"""
_SUMMARY_LINES = 25  # With the paths and the notices, the command prints at most 30.


def _option(metavar: str, default: str = "") -> Any:
    """Annotate an option so that its help shows the text `default`, or nothing, instead of "(default: None)"."""
    return tyro.conf.arg(metavar=metavar, help_behavior_hint=f"(default: {default})" if default else "")


Count = Annotated[int | None, _option("N")]


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Options of `anabranch plan`. All but `out`, `verbose` and `input_shape` are parameters of `anabranch.plan`."""

    model: Annotated[str | None, _option("MODEL")] = None
    """A shape such as transformer:gpt2-small or transformer:llama3-8b, transformer:KEY=VALUE,..., a parameter count
    such as 7B, hf:NAME or module:function."""
    sequence_length: Count = None
    """Tokens per example."""
    input_shape: Annotated[str | None, _option("SHAPE")] = None
    """Shape of one example for module:function, such as 3x224x224."""
    tokens: Annotated[str | None, _option("N")] = None
    """Budget in tokens, such as 300B or 1T."""
    steps: Count = None
    """Budget in steps, instead of --tokens."""
    global_batch: Annotated[int | None, _option("N", "by the model and the budget")] = None
    """Examples per step of all workers together."""
    strategies: Annotated[str | None, _option("LIST", "those of --comparison, or a search over their options")] = None
    """Comma-separated strategies, each with its options."""
    comparison: Annotated[str | None, _option("DIR")] = None
    """Output of `anabranch compare`. Its steps to the target replace the published law for the loss."""
    cluster: Annotated[
        str | None, _option("NAME|FILE.toml", "h100 if --gpus or --nodes are at one site, otherwise h100-sites")
    ] = None
    """A cluster file, or a preset such as h100, a100, v100 or pcie-workstation. For GPUs on Ethernet, use
    --cluster h100 --bandwidth 10Gbit/s."""
    gpu: Annotated[str | None, _option("NAME", "the cluster's")] = None
    """Model of GPU: b200, h200, h100, a100, v100, p100, l40s, l4, a10, t4, mi300x, rtx3060 to rtx5090, or a variant
    (a100-40gb). The links stay those of the cluster."""
    nodes: Count = None
    """Nodes at all sites together."""
    gpus: Count = None
    """GPUs at all sites together, instead of --nodes."""
    sites: Annotated[str | None, _option("N|LIST")] = None
    """Number of equal sites, or the GPUs of each site, as in 64xh100,16xa100. A cluster file or cpu may stand in place
    of a GPU's name."""
    bandwidth: Annotated[str | None, _option("RATE")] = None
    """Bandwidth between sites, or between the nodes of a single site, such as 10Gbit/s."""
    upload: Annotated[str | None, _option("RATES")] = None
    """Upload rate of each site, as in 40Mbit/s,10Mbit/s, instead of --bandwidth."""
    download: Annotated[str | None, _option("RATES", "at least the upload")] = None
    """Download rate of each site."""
    latency: Annotated[str | None, _option("TIME")] = None
    """One-way latency of that link, such as 50ms."""
    workers: Annotated[int | None, _option("N", "one per site, or up to 8 in a single site")] = None
    """Workers, which share the GPUs equally."""
    tensor_parallel: Count = None
    """GPUs that split each layer."""
    pipeline_parallel: Count = None
    """Pipeline stages in a worker."""
    context_parallel: Count = None
    """GPUs that split each sequence."""
    expert_parallel: Count = None
    """GPUs that split the experts of each layer."""
    schedule: Annotated[Literal["1f1b", "gpipe"] | None, _option("1f1b|gpipe")] = None
    """Pipeline schedule."""
    zero: Annotated[int | None, _option("0|1|2|3")] = None
    """ZeRO stage in a worker; 3 is FSDP."""
    microbatch: Count = None
    """Examples per forward pass."""
    recompute: Annotated[Literal["none", "selective", "full"] | None, _option("none|selective|full")] = None
    """Activations to compute again in the backward pass."""
    dtype: Annotated[str | None, _option("NAME", "bf16-mixed on GPUs")] = None
    """Type of the matmuls and gradients, such as bf16 or fp32. bf16-mixed has float32 gradients."""
    step_seconds: Annotated[str | None, _option("SECONDS")] = None
    """Measured time of a step on one device, or one for each site, as in 0.2,0.4. It replaces the compute model."""
    step_batch_size: Count = None
    """Examples in the measured step."""
    price: Annotated[str | None, _option("NUMBERS")] = None
    """Price of one GPU for an hour, in any currency, or one for each site, as in 0.4,0.1."""
    egress_price: Annotated[float | None, _option("NUMBER")] = None
    """Price of a gigabyte that leaves a site or the coordinator."""
    data: Annotated[str | None, _option("PATH")] = None
    """Training data, for the commands. It is not read."""
    optimizer: Annotated[Literal["adamw", "muon"] | None, _option("adamw|muon", "adamw")] = None
    """Optimizer in the commands."""
    backup: Annotated[str | None, _option("URL")] = None
    """Place below which the commands give each site a backup, such as s3://bucket/job."""
    coordinator: Annotated[str | None, _option("ADDRESS")] = None
    """Address at which the sites meet: https://HOST:PORT through the relay, or HOST:PORT on the direct path.
    Default: a relay."""
    coordinator_bandwidth: Annotated[str | None, _option("RATE", "it shares the link of a site")] = None
    """Bandwidth of a relay that is at none of the sites."""
    verbose: Annotated[bool, tyro.conf.FlagCreatePairsOff] = False
    """Print all tables, notes and commands."""
    out: Annotated[str, _option("DIR", "plan")] = "plan"
    """Directory for plan.json, report.html and the scripts. An earlier plan there is replaced."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch plan` with the command-line `arguments` and return the exit code."""
    options = parse_options(Arguments, arguments, "anabranch plan", DESCRIPTION, main_flag="--model")
    folder = Path(options.out)
    _check_output(folder)
    make_plan = partial(_make_plan, _make_parameters(options))
    if options.verbose:
        _print_in_full(make_plan(), options, folder)
        return 0
    with (
        Console(stderr=True).status("Planning") as status,  # Only a terminal shows it, and only while it lasts.
        printing_status(lambda text: status.update(Text(escape_unprintable(text), no_wrap=True))),
    ):
        plan = make_plan()
    _print_summary(plan, folder)
    return 0


def _make_plan(parameters: dict[str, Any]) -> Plan:
    plan: Plan = inspect.unwrap(anabranch.plan)(**parameters)  # Its wrapper spells options as in Python.
    return plan


def _print_summary(plan: Plan, folder: Path) -> None:
    blocks = list(list_join_blocks(find_best(plan)).items())[:1]  # The report has those of the other sites.
    blocks = [(place, block) for place, block in blocks if block[0].startswith("anabranch")]  # A launcher is too long.
    joining = [line for place, block in blocks for line in (f"{capitalize_first(place)}:", *block)]
    print_lines([*format_summary(plan, _SUMMARY_LINES - len(joining)), ""])
    with reporting_replaced(folder / PLAN_FILE):
        plan.save(folder)
    if (best := find_best(plan)) and best.commands:
        print_lines([f"Scripts: {folder / name_folders(plan)[best.strategy]}", *joining])
    has_report = try_writing_report(folder, lambda _: write_html(build_plan_page(folder), folder / REPORT_FILE))
    print_line(f"All figures and notes: {folder / (REPORT_FILE if has_report else PLAN_FILE)}, or --verbose")


def _print_in_full(plan: Plan, options: Arguments, folder: Path) -> None:
    print_lines(["", *str(plan).splitlines(), ""])
    if options.cluster is None and (options.sites or "1").isdecimal():
        print_lines(wrap_lines(_describe_default_cluster(plan, options.gpu), COLUMNS, rest=""))
    with reporting_replaced(folder / PLAN_FILE):
        plan.save(folder)
    print_line(f"results in {folder}:")
    print_line(f"  {PLAN_FILE}")
    if any(row.commands for row in plan.rows):
        print_line("  scripts/ (the commands of each strategy, for a shell and for Slurm)")
    write_html_report(folder)


def _describe_default_cluster(plan: Plan, gpu: str | None) -> str:
    if plan.sites > 1:
        where, other = f"at {plan.sites:,} distant sites", "For a single data center, pass --cluster h100 --gpus N."
    else:
        where, other = "in one data center", "For distant sites, add --sites N."
    devices = "H100s" if gpu is None else f"GPUs ({plan.device})"
    return f"No --cluster was given, so this plan assumes {plan.devices:,} {devices} {where}. {other}"


def _check_output(folder: Path) -> None:
    RunDirectory(folder).check_no_run()
    check_plan_replaceable(folder)
    if (report := folder / REPORT_FILE).exists() and not is_plan_report(report):
        raise UsageError(f"{report} was written by another command or program. Choose another --out directory.")


def _make_parameters(options: Arguments) -> dict[str, Any]:
    """Return the arguments of `anabranch.plan`. Without --model, fill in the example's model and budget."""
    parameters = {name: value for name, value in vars(options).items() if value is not None}
    del parameters["out"], parameters["verbose"]
    if (shape := parameters.pop("input_shape", None)) is not None:
        if not re.fullmatch(r"[1-9][0-9]*(x[1-9][0-9]*)*", shape):
            raise UsageError(f"--input-shape must be sizes joined by x, such as 3x224x224, got {shape!r}.")
        parameters["example"] = (1, *map(int, shape.split("x")))
    is_one_site = options.sites == "1" if options.sites is not None else options.gpus or options.nodes
    parameters.setdefault("cluster", "h100" if is_one_site else EXAMPLE_CLUSTER)
    if options.model is None:
        example = {"model": EXAMPLE_MODEL}
        if options.tokens is None and options.steps is None:
            example["tokens"] = EXAMPLE_TOKENS
        example_flags = " ".join(f"--{name} {value}" for name, value in example.items())
        print_line(f"No model was given, so this is an example: {example_flags}")
        parameters |= example
    return parameters
