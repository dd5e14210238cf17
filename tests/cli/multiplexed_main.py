"""Per-rank script that runs the conformance checks and `fit` with more workers than processes."""

import json
import sys
import warnings
from pathlib import Path

import torch
from torch import nn

import anabranch
from anabranch.comm.multiplexed import MultiplexedWorld
from anabranch.comm.processes import open_session
from anabranch.optim import Rule
from anabranch.strategies.registry.catalogue import SELF_CONTAINED

X = torch.rand(400, 12, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] * 3).long()
CASES = {name: {"strategy": name} for name in (*SELF_CONTAINED, "sampled-averaging", "admm")} | {
    "overlap": {"strategy": anabranch.Allreduce(Rule(), overlap=True, compress="int8")},
    "sufficient factors": {"strategy": anabranch.Allreduce(Rule(), push="sufficient-factors")},
    "powersgd": {"strategy": anabranch.Allreduce(Rule(), compress="powersgd:1")},
    "model parallel": {"model_parallel": 2},
}


def train_all_cases(backend, workers):
    weights, common = {}, {"backend": backend, "workers": workers, "epochs": 2, "threads": 1, "progress": False}
    for name, options in CASES.items():
        torch.manual_seed(0)
        module = nn.Sequential(nn.Linear(12, 8), nn.Sigmoid(), nn.Dropout(0.1), nn.Linear(8, 8), nn.Linear(8, 3))
        anabranch.fit(module, (X, Y), **common, **options)
        weights[name] = nn.utils.parameters_to_vector(module.parameters()).tolist()
    weights["dbn"] = anabranch.fit("dbn:12-8-8", (X, Y), finetune_epochs=1, **common).summary["weights_sha256"]
    estimator = anabranch.MLPClassifier((8,), max_iter=2, early_stopping=True, random_state=0)
    weights["estimator"] = estimator.set_params(backend=backend, workers=workers).fit(X, Y).coefs_[0].tolist()
    return weights


if __name__ == "__main__":
    sys.path.append(str(Path(__file__).parents[1] / "comm"))
    from conformance import select_checks

    warnings.simplefilter("ignore")
    backend, workers, out = sys.argv[1:]
    with open_session(backend) as processes:
        MultiplexedWorld(processes, 5).run(
            lambda comm: [check(comm) for check in select_checks(comm.provides).values()]
        )
    Path(out, f"{processes.rank}.json").write_text(json.dumps(train_all_cases(backend, int(workers))))
