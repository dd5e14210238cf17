"""Compare the speed-up that `plan` predicts over one site with those of `time_to_loss.py --paced --add-batches`.

    python benchmarks/predictions/site_speed_up.py --out FOLDER --measured 1.68 2.66   # for 2 and 4 sites

Each job is planned from its step time alone, and then with a comparison of the choice of `auto` on simulated workers.
That comparison has the job's length as one epoch, so that its one process has the batch of one site. Its learning rate
is constant, because a decay would make every candidate reach the target at its end.
"""

import argparse
import sys
from pathlib import Path

import anabranch
from anabranch.planning.verdict import list_verdict

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.hosted_runs import Link
from harness.language_runs import BETA_2, SMALL_MODEL, Run, cut_windows, sample_held_out

STEPS, BATCH, PACE = 240, 8, 0.5
RUN = Run(SMALL_MODEL, BATCH, "", "", 0, "muon", 0.014, held_out_tokens=1 << 13)


def plan(sites: int, **options: object) -> anabranch.Plan:
    link = Link(None, 20, 50).scale(RUN.weights, PACE)
    hub = {"coordinator_bandwidth": f"{sites * link.mbit}Mbit/s"} if sites > 2 else {}
    return anabranch.plan(
        SMALL_MODEL,
        "ethernet-1g",
        sites=",".join(["1xcpu"] * sites),
        steps=STEPS,
        global_batch=BATCH * sites,
        step_seconds=PACE,
        step_batch_size=BATCH,
        bandwidth=f"{link.mbit}Mbit/s",
        latency=link.delay_ms / 1e3 / (2 if hub else 1),
        coordinator="https://localhost:29400",
        optimizer="muon",
        strategies=["auto"],
        curves=False,
        **hub | options,
    )


def compare(sites: int, strategy: str, out: Path) -> anabranch.Comparison:
    windows = cut_windows("train", RUN.shape.sequence_length)
    count = STEPS * BATCH * sites
    return anabranch.compare(
        windows[:: len(windows) // count][:count].flatten().numpy(),
        [strategy],
        model=SMALL_MODEL,
        test=sample_held_out(RUN).flatten().numpy(),
        workers=sites,
        epochs=1,
        eval_every=10,
        batch_size=BATCH,
        optimizer="muon",
        muon_momentum=0.8,
        beta2=BETA_2,
        learning_rate=RUN.rate,
        schedule="constant",
        warm_up_steps=STEPS // 20,
        validation_fraction=0.03,
        budget=3,
        seeds=3,
        out=out / f"{sites}-sites",
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, required=True, help="Directory for the comparisons, which resume.")
    parser.add_argument("--measured", type=float, nargs=2, required=True, help="The speed-ups of 2 and 4 paced sites.")
    options = parser.parse_args()
    lines = ["| sites | measured | bound | with a comparison | error |", "|---:|---:|---:|---:|---:|"]
    for sites, measured in zip((2, 4), options.measured, strict=True):
        plain = plan(sites)
        informed = plan(sites, comparison=compare(sites, plain["auto"].strategy, options.out))
        print(*list_verdict(informed), file=sys.stderr)
        speed_up = informed.site_speedup or informed.site_speedup_range[1]
        figures = f"{measured:.2f} | {plain.site_speedup_range[1]:.2f} | {speed_up:.2f}"
        lines.append(f"| {sites} | {figures} | {speed_up / measured - 1:+.0%} |")
    print(*lines, sep="\n")


if __name__ == "__main__":
    main()
