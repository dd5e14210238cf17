"""Things that user code does between steps, and the loops of `test_user_actions.py`, which run on both ranks.

Each step uses all examples, half of them on each rank, so that all loops compute the same gradients.
"""

import copy
from contextlib import nullcontext

import torch
import torch.distributed as dist
from framework_runs import launched
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import prune as torch_prune
from torch.utils.data import DataLoader, TensorDataset

import anabranch

STEPS = 11
ACTIVE_STEPS = (3, 4, 6, STEPS)  # within a round, at its end, and at the end of training
STRATEGIES = {"allreduce": {}, "diloco": {"every": 4}}
X = torch.randn(16, 5, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] + X[:, 1] * X[:, 2] > 0).long()


def network(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 2)).double()


def list_parameters(module):
    """Return the parameters, beginning with the first layer's weight, in an order that pruning does not change."""
    return [p for _, p in sorted(module.named_parameters(), key=lambda item: (item[0][0], "bias" in item[0]))]


def weights(module):
    return nn.utils.parameters_to_vector(list_parameters(module)).detach().clone()


def sgd(module):
    return torch.optim.SGD(module.parameters(), 0.2, momentum=0.5)


def prune(module, optimizer):
    mask = torch.ones_like(module[0].weight).index_fill_(1, torch.arange(2), 0)
    torch_prune.remove(torch_prune.custom_from_mask(module[0], "weight", mask), "weight")


def shrink(module, optimizer):
    for parameter in module.parameters():
        parameter.data = 0.5 * parameter.data


def load(module, optimizer):
    module.load_state_dict(network(seed=1).state_dict())


def swap(module, optimizer):
    own = copy.deepcopy(module.state_dict())
    load(module, optimizer)
    evaluate(module, optimizer)
    module.load_state_dict(own)


def halve_rate(module, optimizer):
    optimizer.param_groups[0]["lr"] /= 2


def evaluate(module, optimizer):
    with torch.no_grad():
        module.eval()(X)
    module.train()


def save(module, optimizer):
    module.saved = [*getattr(module, "saved", ()), weights(module)]


def nothing(module, optimizer):
    pass


ACTIONS = [prune, shrink, load, swap, halve_rate, evaluate, save]


def describe(module):
    return {"weights": weights(module), "saved": getattr(module, "saved", [])}


def run_loop(strategy, action, evaluating, folder):
    """Train with `spread`, or with DDP if `strategy` is None. With `evaluating`, act on the synchronized model."""
    called = module = network()
    optimizer, rows = sgd(module), slice(dist.get_rank(), None, 2)
    if strategy is None:
        called, context = DistributedDataParallel(module), nullcontext()
    else:
        context = anabranch.spread(module, optimizer, strategy, **STRATEGIES[strategy])
    with launched(), context as replica:
        for step in range(1, STEPS + 1):
            optimizer.zero_grad()
            cross_entropy(called(X[rows]), Y[rows]).backward()
            optimizer.step()
            if step in ACTIVE_STEPS:
                with replica.synchronized() if replica and evaluating else nullcontext():
                    action(module, optimizer)
    return describe(module)


def run_fit(strategy, action, evaluating, folder):
    module, optimizers = network(), []

    def make_optimizer(module):
        optimizers.append(sgd(module))
        return optimizers[-1]

    def act(epoch):
        if epoch.number in ACTIVE_STEPS:
            action(module, optimizers[-1])

    options = {"epochs": STEPS, "batch_size": len(X) // 2, "dtype": "float64", "test_each_epoch": evaluating}
    with launched() as result:
        anabranch.fit(
            module,
            (X, Y),
            test=(X, Y),
            strategy=anabranch.DiLoCo(**STRATEGIES[strategy]) if strategy == "diloco" else strategy,
            optimizer=make_optimizer,
            on_epoch=act,
            progress=False,
            **options,
        )
    saved = [getattr(module, "saved", [])]
    dist.broadcast_object_list(saved)  # only rank 0 runs callbacks
    return result | describe(module) | {"saved": saved[0]}


def run_transformers(strategy, action, evaluating, folder):
    with launched() as result:
        from transformers import Trainer, TrainerCallback, TrainingArguments

        from anabranch.integrations.transformers import SpreadCallback

        def act(self, args, state, control, **_):
            if state.global_step in ACTIVE_STEPS:
                action(module, optimizer)

        hook = "on_step_end" if not evaluating else "on_save" if action is save else "on_evaluate"
        optimizer = sgd(module := network())
        items = [{"input": x, "labels": y} for x, y in zip(X, Y, strict=True)]
        options = {"max_steps": STEPS, "per_device_train_batch_size": len(X) // 2, "max_grad_norm": 0}
        options |= {"eval_strategy": "epoch", "save_strategy": "epoch" if action is save else "no"}
        options |= {"use_cpu": True, "disable_tqdm": True, "remove_unused_columns": False, "label_names": ["labels"]}
        Trainer(
            module,
            TrainingArguments(str(folder), ddp_find_unused_parameters=False, **options),
            train_dataset=items,
            eval_dataset=items,
            compute_loss_func=lambda outputs, labels, **_: cross_entropy(outputs, labels) / local_share(strategy),
            optimizers=(optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=1)),
            callbacks=[
                type("Actor", (TrainerCallback,), {hook: act})(),
                SpreadCallback(strategy, **STRATEGIES[strategy]),
            ],
        ).train()
    return result | describe(module)


def local_share(strategy):
    """The Trainer multiplies a loss by the number of ranks if it counts the labels of all ranks."""
    return 2 if strategy == "allreduce" else 1


def fit_lightning(module, callbacks, **options):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = module

        def training_step(self, batch):
            return cross_entropy(self.network(batch[0]), batch[1])

        def validation_step(self, batch):
            module.validated = weights(module)

        def configure_optimizers(self):
            return sgd(module)

    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
    options = {"max_epochs": STEPS, "precision": "64-true", "enable_checkpointing": False} | quiet | options
    trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", callbacks=callbacks, **options)
    loader = DataLoader(TensorDataset(X, Y), len(X) // 2)
    trainer.fit(Module(), loader, loader)
    return trainer


def run_lightning(strategy, action, evaluating, folder):
    with launched() as result:
        import lightning

        from anabranch.integrations.lightning import SpreadCallback

        def act(self, trainer, *_):
            if trainer.global_step in ACTIVE_STEPS:
                action(module, trainer.optimizers[0])

        actor = type("Actor", (lightning.Callback,), {"on_validation_end" if evaluating else "on_train_batch_end": act})
        fit_lightning(module := network(), [SpreadCallback(strategy, **STRATEGIES[strategy]), actor()])
    return result | describe(module)


def average_in_lightning(strategy, kind, spread_first, folder):
    """Train with a callback that averages the weights over time, and save a checkpoint afterwards."""
    with launched() as result:
        import lightning
        from lightning.pytorch.callbacks import StochasticWeightAveraging, WeightAveraging

        from anabranch.integrations.lightning import SpreadCallback

        class Swapping(lightning.Callback):
            def on_train_start(self, *_):
                self.other = weights(module)

            def on_train_batch_end(self, *_):
                self.other.lerp_(weights(module), 0.3)

            def swap(self, *_):
                other, self.other = self.other, weights(module)
                nn.utils.vector_to_parameters(other, module.parameters())

            on_validation_start = on_validation_end = on_train_end = swap

        module = network()
        if kind == "swa with batch norm":
            module.insert(1, nn.BatchNorm1d(6).double())
        callbacks = {"own": [Swapping()], "ema": [WeightAveraging()], "none": []}.get(kind)
        callbacks = [StochasticWeightAveraging(0.1, 3, annealing_epochs=1)] if callbacks is None else callbacks
        if strategy:
            callbacks.insert(0 if spread_first else 1, SpreadCallback(strategy, **STRATEGIES[strategy]))
        trainer = fit_lightning(module, callbacks)
        trainer.save_checkpoint(folder / "last.ckpt", weights_only=False)
        state = torch.load(folder / "last.ckpt", weights_only=False)["state_dict"]
        result |= {"weights": weights(module), "validated": module.validated}
        result["saved"] = torch.cat([state[f"network.{name}"].flatten() for name, _ in module.named_parameters()])
    return result


class ScheduleFree(torch.optim.SGD):
    """An optimizer that shifts the weights for evaluation, as schedule-free optimizers do."""

    is_training = True

    def train(self, mode=True):
        if mode != self.is_training:
            for parameter in self.param_groups[0]["params"]:
                parameter.data += 1 if mode else -1
        self.is_training = mode

    def eval(self):
        self.train(False)


def switch_modes(strategy):
    """Call `eval` on the synchronized model, but `train` only before the next step, as transformers' Trainer does."""
    called = module = network()
    optimizer, rows = ScheduleFree(module.parameters(), 0.2), slice(dist.get_rank(), None, 2)
    if strategy is None:
        called = DistributedDataParallel(module)
    with anabranch.spread(module, optimizer, strategy) if strategy else nullcontext() as replica:
        for _ in range(5):
            optimizer.train()
            optimizer.zero_grad()
            cross_entropy(called(X[rows]), Y[rows]).backward()
            optimizer.step()
            with replica.synchronized() if replica else nullcontext():
                optimizer.eval()
    return weights(module)


def switch_locally():
    with launched() as result:
        switch_modes("diloco")
    return result


def edit_on_first_rank(factor, undone):
    """Multiply the synchronized weights by `factor` on rank 0, within the first round of DiLoCo."""
    optimizer, rows = sgd(module := network()), slice(dist.get_rank(), None, 2)
    with launched() as result, anabranch.spread(module, optimizer, "diloco", every=4) as replica:
        for step in range(STEPS):
            optimizer.zero_grad()
            cross_entropy(module(X[rows]), Y[rows]).backward()
            optimizer.step()
            with replica.synchronized():
                if (dist.get_rank(), step) == (0, 1):
                    module[0].weight.data.mul_(factor).div_(factor if undone else 1)
    return result | describe(module)
