"""Runs of the trainers on four ranks that form sites, and a plain loop, for `test_framework_sites.py`."""

import copy
from functools import partial

import torch
import torch.distributed as dist
from framework_runs import ROWS, TOKENS, copy_state, language_model, launched
from torch import nn

NEIGHBORS = [[0, 2], [1, 3]]  # the groups that make the sites [0, 1] and [2, 3]
INTERLEAVED = [[0, 1], [2, 3]]  # the sites [0, 2] and [1, 3]
CLIP = 0.8
OUTER = {"strategy": "diloco", "every": 4, "outer_learning_rate": 0.7, "outer_momentum": 0.9}


def make_group(groups, choices=None):
    """Create `groups`, and return number `choices[rank]`, or else the one that contains this rank."""
    created, rank = [dist.new_group(ranks) for ranks in groups], dist.get_rank()
    return created[choices[rank] if choices else [rank in ranks for ranks in groups].index(True)]


def between(groups=NEIGHBORS, choices=None):
    return {"process_group": partial(make_group, groups, choices)}


def make_optimizer(module):
    return torch.optim.SGD(module.parameters(), 0.2, momentum=0.5)


def train_plainly(module, site_batches, compute_loss):
    """Return the parameters after DiLoCo in one process, where `site_batches[site][step]` is a site's whole batch."""
    sites = [copy.deepcopy(module) for _ in site_batches]
    optimizers = [make_optimizer(site) for site in sites]
    outer = torch.optim.SGD(module.parameters(), 0.7, momentum=0.9, nesterov=True)
    norms = []
    for step in range(8):
        for site, optimizer, batches in zip(sites, optimizers, site_batches, strict=True):
            optimizer.zero_grad()
            compute_loss(site, batches[step]).backward()
            norms.append(nn.utils.clip_grad_norm_(site.parameters(), CLIP))
            optimizer.step()
        if step % 4 == 3:
            for common, *local in zip(module.parameters(), *(site.parameters() for site in sites), strict=True):
                common.grad = common.detach() - torch.stack(local).detach().mean(0)
            outer.step()
            for site in sites:
                site.load_state_dict(module.state_dict())
    assert min(norms) < CLIP < max(norms), "clipping in every step would hide a wrong scale of the loss"
    return module.state_dict()


def language_model_without_dropout():
    model = language_model(lora=False)
    model.loss_type = "ForCausalLM"  # otherwise the trainer also counts the first label, which is never predicted
    for part in model.modules():
        if isinstance(part, nn.Dropout):
            part.p = 0.0
    return model


def record_transformers(folder, spread, arguments=None, shard=False, runs=1):
    """Train for 8 steps on texts with different numbers of labels, and record this rank's batches."""
    with launched() as result:
        from transformers import Trainer, TrainingArguments

        from anabranch.integrations.transformers import SpreadCallback

        class Recording(Trainer):
            def training_step(self, model, inputs, *args):
                result.setdefault("batches", {}).setdefault(self.state.global_step, []).append(dict(inputs))
                return super().training_step(model, inputs, *args)

        model = language_model_without_dropout()
        if shard:
            from torch.distributed.device_mesh import init_device_mesh
            from torch.distributed.fsdp import fully_shard

            fully_shard(model, mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=("site", "shard"))["shard"])
        defaults = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "max_steps": 8}
        defaults |= {"lr_scheduler_type": "constant", "max_grad_norm": CLIP, "save_strategy": "no"}
        defaults |= {"use_cpu": True, "disable_tqdm": True, "eval_strategy": "steps", "eval_steps": 3}
        items = [
            {"input_ids": x, "labels": x.where(torch.arange(6) < 2 + index % 5, -100)} for index, x in enumerate(TOKENS)
        ]
        trainer = Recording(
            model,
            TrainingArguments(str(folder), **defaults | (arguments or {})),
            train_dataset=items,
            eval_dataset=items[:8],
            optimizers=(make_optimizer(model), None),
            callbacks=[SpreadCallback(**spread)] if spread else [],
        )
        for _ in range(runs):
            trainer.train()
        result |= {"state": copy_state(model), "ddp ranks": trainer.model_wrapped.process_group.size()}
    return result


class Centering(nn.Module):
    """A layer with a buffer that training both reads and writes."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(5, dtype=torch.float64))

    def forward(self, x):
        centered = x - self.mean
        if self.training:
            self.mean.lerp_(x.mean(0), 0.5)
        return centered


def regression_model(centering=False):
    torch.manual_seed(0)
    return nn.Sequential(
        Centering() if centering else nn.Identity(), nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 1)
    ).double()


def regression_loss(module, x):
    return (module(x) - x[:, :1]).square().mean()


def record_lightning(folder, spread, arguments=None, resume=None, ddp=None, centering=False):
    """Train for 4 epochs of 2 steps, and record this rank's batches."""
    with launched() as result:
        import lightning
        from lightning.pytorch.callbacks import ModelCheckpoint
        from lightning.pytorch.strategies import DDPStrategy

        from anabranch.integrations.lightning import SpreadCallback

        class Module(lightning.LightningModule):
            def __init__(self):
                super().__init__()
                self.layers = regression_model(centering)

            def training_step(self, x):
                result.setdefault("batches", {}).setdefault(self.global_step, []).append(x)
                return regression_loss(self.layers, x)

            def validation_step(self, _):
                result.setdefault("validated", {})[self.current_epoch] = copy_state(self.layers)

            def configure_optimizers(self):
                return make_optimizer(self)

        defaults = {"max_epochs": 4, "logger": False, "enable_progress_bar": False, "enable_model_summary": False}
        defaults |= {"accumulate_grad_batches": 2, "gradient_clip_val": CLIP, "strategy": DDPStrategy(**ddp or {})}
        callbacks = [ModelCheckpoint(folder, "{epoch}", save_top_k=-1), *([SpreadCallback(**spread)] if spread else [])]
        trainer = lightning.Trainer(accelerator="cpu", devices=4, callbacks=callbacks, **defaults | (arguments or {}))
        loader, validation = (torch.utils.data.DataLoader(rows.double(), 3) for rows in (ROWS, ROWS[:12]))
        trainer.fit(module := Module(), loader, validation, ckpt_path=resume, weights_only=True)
        result["state"] = copy_state(module.layers)
    return result


def run_model_parallel_lightning(folder, spread):
    from lightning.pytorch.strategies import ModelParallelStrategy

    return record_lightning(folder, spread, {"strategy": ModelParallelStrategy(2, 2)})


def call(function, arguments, options):
    return function(*arguments, **options)
