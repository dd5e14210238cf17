"""The result of `anabranch.plan`: one row for each strategy, and the assumptions behind the figures."""

import math
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from anabranch.errors import CheckpointError, UsageError
from anabranch.planning.figures import PlanFigures, PlanRow, PlanSite
from anabranch.planning.scripts import make_scripts
from anabranch.planning.table import format_plan
from anabranch.planning.verdict import find_best
from anabranch.training.run_directory import read_json, unreadable_error
from anabranch.utils.files import check_local_path, make_folder, write_bytes, write_json
from anabranch.utils.platforms import delete_file

PLAN_FILE = "plan.json"
PLAN_FORMAT = 6
"""Format 1 has no losses, costs, commands or layouts in its rows. Format 2 has no break-evens or unequal sites.
Format 3 has no speed-up over one site, and no commands of `join`. Format 4 has no split batches.
Format 5 has no speed-up at equal loss."""
_DERIVED_KEY = "site_speedup_at_equal_loss"  # for other readers of the file; `Plan` computes it for every format


@dataclass(frozen=True)
class Plan(PlanFigures):
    """The predicted time, traffic and memory of training one model on one cluster with several strategies.

    `plan["diloco"]` is the first row whose strategy has that label or name. `print(plan)` shows the tables of
    `anabranch plan --verbose`.

    Attributes:
        model: Name of the model.
        parameters: Number of parameters.
        cluster: Name of the cluster.
        device: Name of the accelerator, or "CPU".
        devices: Number of GPUs, or of CPU processes, of all workers together.
        sites: Number of sites.
        workers: Number of workers, between which the strategy runs.
        layout: Description of the parallelism inside a worker, for the recommended strategy.
        dtype: Name of the dtype of the computation and the gradients.
        steps: Number of optimizer steps of each worker.
        tokens: Tokens, or examples if the model has no sequence length, in all steps of all workers.
        global_batch: Examples per step of all workers together.
        sequence_length: Tokens per example, if the model reads sequences.
        compute_seconds: Time of a worker's step with that layout, without a strategy.
        link: Name of the link whose bandwidth the curves vary, such as "between sites".
        bandwidth: Bytes per second of that link.
        latency: Seconds of latency of that link.
        device_memory: Bytes of memory of a device, if known.
        rows: One row for each strategy.
        notes: The assumptions and limits of the predictions, as sentences.
        target_utilization: The utilization that each row's `required_bandwidth` gives.
        unequal_sites: The batch, layout and data of each site, if they differ. `compute_seconds` is then that of the
            slowest site, and the figures for memory and `layout` are those of the site with the least memory.
        alone_seconds: Time for the whole budget at the largest site alone, if there are several.
        advice: Sentences of the verdict on sites that are not worth adding, and on the relay.
        warnings: The notes that matter most, the most important first.
        site_speedup: How many times as fast as the largest site alone the recommended strategy is. With split batches,
            it is `alone_seconds` over the row's `total_seconds`. With added ones it compares the times to equal loss,
            for which that site's smaller batch needs fewer tokens. None if only a bound is known.
            `site_speedup_at_equal_loss` compares the times to equal loss in both cases.
        site_speedup_range: The lowest and the highest plausible value of `site_speedup`, or None and the bound.
    """

    def __str__(self) -> str:
        return format_plan(self)

    def __getitem__(self, strategy: str) -> PlanRow:
        rows = [row for row in self.rows if row.strategy == strategy]
        rows += [
            row for row in self.rows if row.strategy.split()[0] == strategy or (row.is_auto and strategy == "auto")
        ]
        if not rows:
            raise KeyError(f"The plan has no strategy {strategy!r}. It has {[row.strategy for row in self.rows]}.")
        return rows[0]

    @property
    def site_speedup_at_equal_loss(self) -> float | None:
        """The speed-up of the recommended strategy over the largest site alone, until both have the same loss.

        With split batches, it is `alone_seconds` over the row's `equal_loss_seconds`. With added ones it is
        `site_speedup`. None if there is one site, or if that loss is unknown or is never reached.
        """
        best = find_best(self)
        if best is None or not best.shares:
            return self.site_speedup
        return self.alone_seconds / best.equal_loss_seconds if self.alone_seconds and best.equal_loss_seconds else None

    def to_dict(self) -> dict[str, Any]:
        """Return the plan as a dict that can be written as JSON."""
        bandwidth = None if self.bandwidth == math.inf else self.bandwidth
        return asdict(self) | {"bandwidth": bandwidth, _DERIVED_KEY: self.site_speedup_at_equal_loss}

    def save(self, folder: str | Path) -> Path:
        """Write `plan.json` into `folder` and return its path. `anabranch report FOLDER` turns it into a page.

        The commands go into shell and Slurm scripts under `scripts`. An earlier plan is replaced with its scripts. Any
        other file of such a name, including a script that you have edited, raises `UsageError`.
        """
        check_local_path(folder)
        path = Path(folder) / PLAN_FILE
        check_plan_replaceable(Path(folder))
        scripts, earlier = make_scripts(self), {}
        if path.exists():
            earlier = make_scripts(Plan.load(folder), requeues=read_json(path, "")["format"] > 2)
        existing = {name: script for name in scripts | earlier if (script := path.parent / name).is_file()}
        unedited = {name for name, script in existing.items() if script.read_bytes() == earlier.get(name, "").encode()}
        if foreign := sorted(existing.keys() & scripts.keys() - unedited):
            raise UsageError(
                f"{existing[foreign[0]]} was edited or written by another program, so it is kept. Move it, or choose "
                "another directory."
            )
        for name in unedited:
            delete_file(existing[name])
            with suppress(OSError):  # It holds other files.
                existing[name].parent.rmdir()
        make_folder(path.parent)
        for name, text in scripts.items():
            make_folder((script := path.parent / name).parent)
            write_bytes(script, text.encode())
        write_json(path, {"format": PLAN_FORMAT, **self.to_dict()})
        return path

    @classmethod
    def load(cls, folder: str | Path) -> "Plan":
        """Read the plan that `save` or `anabranch plan` wrote into `folder`."""
        path, remedy = Path(folder) / PLAN_FILE, "Run `anabranch plan` again."
        content = read_json(path, remedy, keys=("format", "rows"))
        try:
            if (number := content.pop("format")) > PLAN_FORMAT:
                raise CheckpointError(f"{path} has format {number}, which is too new. Upgrade Anabranch.")
            rows = tuple(PlanRow(**{key: _to_tuples(x) for key, x in row.items()}) for row in content["rows"])
            bandwidth = math.inf if content["bandwidth"] is None else content["bandwidth"]
            sites = tuple(PlanSite(**site) for site in content.get("unequal_sites", ()))
            fields = {key: _to_tuples(value) for key, value in content.items() if key != _DERIVED_KEY}
            fields.update(rows=rows, unequal_sites=sites, bandwidth=bandwidth)
            return cls(**fields)
        except (AttributeError, KeyError, TypeError) as error:
            raise unreadable_error(path, remedy) from error


def _to_tuples(value: Any) -> Any:
    return tuple(map(_to_tuples, value)) if isinstance(value, list) else value


def check_plan_replaceable(folder: Path) -> None:
    """Raise if `folder` contains a `plan.json` that is not a plan of Anabranch."""
    if (path := folder / PLAN_FILE).exists():
        try:
            Plan.load(folder)
        except CheckpointError as error:
            raise UsageError(
                f"{path} exists and cannot be read as a plan, so it is kept. Move it, or choose another directory."
            ) from error
