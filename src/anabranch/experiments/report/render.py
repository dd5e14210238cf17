"""The choice of the report that suits a results directory."""

from collections.abc import Sequence
from pathlib import Path

from anabranch.api.report.html import write_html
from anabranch.api.report.output import REPORT_FILE
from anabranch.api.report.page import Page
from anabranch.api.report.records import read_run
from anabranch.api.report.run import build_run_page
from anabranch.errors import UsageError
from anabranch.experiments.report.comparison import build_comparison_page, is_comparison
from anabranch.experiments.report.model_parallel import build_model_parallel_page, is_split_study
from anabranch.experiments.report.multi_run import build_multi_run_page, read_runs
from anabranch.experiments.report.reproduction import build_reproduction_page, is_reproduction, read_results
from anabranch.experiments.report.simulation import build_simulation_page, is_simulation, read_sweep
from anabranch.planning.report import build_plan_page, is_plan
from anabranch.training.run_directory import RunDirectory


def render_report(folder: Path, out: Path | None = None) -> Path:
    """Write the report of `folder` to `out`, by default `report.html` in the folder, and return its path."""
    return write_html(build_page(folder), out or folder / REPORT_FILE)


def write_multi_run_report(folders: Sequence[Path], out: Path) -> Path:
    """Write one report that compares the runs in `folders` to `out`, and return its path."""
    return write_html(build_multi_run_page(read_runs(folders)), out)


def build_page(folder: Path) -> Page:
    """Build the report of the run, simulation, model-parallel study, reproduction, comparison or plan in `folder`."""
    if RunDirectory(folder).is_run():
        return build_run_page(read_run(folder))
    if is_simulation(folder):
        return build_simulation_page(read_sweep(folder))
    if is_split_study(folder):
        return build_model_parallel_page(folder)
    if is_reproduction(folder):
        return build_reproduction_page(read_results(folder))
    if is_comparison(folder):
        return build_comparison_page(folder)
    if is_plan(folder):
        return build_plan_page(folder)
    raise UsageError(
        f"No run, simulation, comparison or reproduction was found in {folder}. Pass the output directory of "
        "anabranch train, simulate, plan, split, compare or reproduce."
    )
