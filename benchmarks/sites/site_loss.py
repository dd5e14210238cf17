"""Compare the loss of a small transformer on three sites with that of a job that loses and regains one. Three minutes.

    python benchmarks/sites/site_loss.py

The sites are processes on loopback that run DiLoCo with AdamW on the source of Python's library. In the disturbed job,
the third site is killed three times within a round. It returns three rounds later without its optimizer state. That job
takes as many more rounds as make the tokens in all committed updates equal, and stretches its schedule to match.
"""

import argparse
import json
import math
import os
import signal
import statistics
import sys
import time
from functools import partial
from pathlib import Path

import torch

import anabranch
from anabranch.experiments.papers.douillard.trials import cross_entropy, load_stdlib_corpus
from anabranch.models.transformer import Decoder

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.sites import Hosts, open_hosts, wait_until

SITES, EVERY, ROUNDS, BATCH, LENGTH, RATE, WARM_UP = 3, 20, 30, 4, 64, 3e-3, 40
KILLS, MISSED_ROUNDS = (110, 250, 390), 3
RETURNS = [(step // EVERY + MISSED_ROUNDS) * EVERY for step in KILLS]


def read_windows(corpus: torch.Tensor, count: int, seed: int) -> tuple[torch.Tensor, torch.Tensor]:
    starts = torch.randint(len(corpus) - LENGTH - 1, (count, 1), generator=torch.Generator().manual_seed(seed))
    tokens = corpus[starts + torch.arange(LENGTH + 1)].long()
    return tokens[:, :-1], tokens[:, 1:]


def run_site(hosts: Hosts, corpora: list[torch.Tensor], seed: int, number: int, *, is_disturbed: bool) -> None:
    torch.manual_seed(seed)
    model, steps = Decoder(64, 2, 4, LENGTH), EVERY * (ROUNDS + is_disturbed * len(KILLS) * MISSED_ROUNDS // SITES)
    optimizer = torch.optim.AdamW(model.parameters(), RATE)
    with anabranch.spread(
        model, optimizer, "diloco", every=EVERY, store=hosts.coordinator, site=str(number)
    ) as replica:
        while (step := replica.steps) < steps:
            if is_disturbed and number == SITES - 1 and step in KILLS:
                os.kill(os.getpid(), signal.SIGKILL)
            if number == 0 and (step == 0 or (is_disturbed and step + 1 in RETURNS)):
                (hosts.folder / f"reached {step}").touch()
                time.sleep(3)  # for the sites that start now
            optimizer.param_groups[0]["lr"] = RATE * min(
                (step + 1) / WARM_UP, math.cos(math.pi / 2 * step / steps) ** 2
            )
            x, y = read_windows(corpora[0], BATCH, hash((seed, number, step)) % 2**32)
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
    if number == 0:
        x, y = read_windows(corpora[1], 512, 0)
        with torch.no_grad():
            loss = float(cross_entropy(model(x), y))
        tokens = sum(len(entry.get("contributors", ())) for entry in replica.membership_log) * EVERY * BATCH * LENGTH
        (hosts.folder / "result").write_text(json.dumps([loss, tokens]), encoding="utf-8")


def run_job(corpora: list[torch.Tensor], seed: int, *, is_disturbed: bool) -> tuple[float, int]:
    """Return the job's test loss and its number of tokens. The first round is that of the first site alone."""
    with open_hosts(1, None, 0, 0) as hosts:
        hosts.start_coordinator()
        work = partial(run_site, hosts, corpora, seed, is_disturbed=is_disturbed)
        first = hosts.start(0, "sites", partial(work, 0))
        for step, numbers in [(0, range(1, SITES)), *[(step - 1, [SITES - 1]) for step in RETURNS] * is_disturbed]:
            wait_until((hosts.folder / f"reached {step}").exists, 300)
            for number in numbers:
                hosts.start(0, "sites", partial(work, number))
        if not (wait_until(lambda: hosts.poll(first) is not None, 300) and (hosts.folder / "result").exists()):
            raise SystemExit((hosts.folder / "sites.log").read_text(encoding="utf-8"))
        loss, tokens = json.loads((hosts.folder / "result").read_text(encoding="utf-8"))
    return loss, tokens


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=5)
    torch.set_num_threads(1)
    seeds, corpora, excesses = parser.parse_args().seeds, [load_stdlib_corpus(part) for part in ("train", "test")], []
    for seed in range(seeds):
        (calm, calm_tokens), (disturbed, tokens) = (run_job(corpora, seed, is_disturbed=flag) for flag in (False, True))
        excesses.append(disturbed / calm - 1)
        print(f"seed {seed}: undisturbed {calm:.4f} ({calm_tokens:,} tokens), disturbed {disturbed:.4f} ({tokens:,})")
    print(f"excess loss: median {statistics.median(excesses):+.2%}, from {min(excesses):+.2%} to {max(excesses):+.2%}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
