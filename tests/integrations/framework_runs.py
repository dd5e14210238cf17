"""Runs of the trainers of transformers and Lightning, for `test_framework_callbacks.py`. They run on all ranks."""

import os
import warnings
from contextlib import contextmanager

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

from anabranch.errors import AnabranchError

TOKENS = torch.randint(16, (48, 6), generator=torch.Generator().manual_seed(0))
ROWS = torch.randn(48, 5, generator=torch.Generator().manual_seed(0))


@contextmanager
def launched():
    """Set the variables of torchrun, and yield a dict that receives the messages of Anabranch's warnings and errors."""
    rank, size = str(dist.get_rank()), str(dist.get_world_size())
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE=size, LOCAL_WORLD_SIZE=size, GROUP_RANK="0")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="1", TORCHELASTIC_RUN_ID="test")  # the group exists
    result = {}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            yield result
        except AnabranchError as error:
            result["error"] = f"{type(error).__name__}: {error}"
    result["warnings"] = [str(x.message) for x in caught if x.category.__module__.startswith("anabranch")]
    dist.barrier()


def copy_state(module):
    return {name: tensor.clone() for name, tensor in module.state_dict().items()}


def count_ddp_allreduces(wrapper, result):
    def hook(group, bucket):
        result["allreduces"] += 1
        return allreduce_hook(group, bucket)

    result["allreduces"] = 0
    wrapper.register_comm_hook(None, hook)


def language_model(lora):
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    sizes = {"vocab_size": 16, "n_positions": 6, "n_embd": 8, "n_layer": 1, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))  # with dropout and tied weights
    if not lora:
        return model
    from peft import LoraConfig, get_peft_model

    return get_peft_model(model, LoraConfig(r=2, task_type="CAUSAL_LM", fan_in_fan_out=True))


def run_transformers(folder, spread, resume=None, arguments=None, lora=False, masked=False, counting=True):
    """Train for two epochs of 6 steps. `spread` holds the arguments of the callback, or is None for DDP."""
    with launched() as result:
        from transformers import Trainer, TrainerCallback, TrainingArguments

        from anabranch.integrations.transformers import SpreadCallback

        class Observer(TrainerCallback):
            def on_train_begin(self, *_, **__):
                if counting:
                    count_ddp_allreduces(trainer.model_wrapped, result)

        defaults = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "num_train_epochs": 2}
        defaults |= {"learning_rate": 0.02, "lr_scheduler_type": "constant", "max_grad_norm": 0.3, "save_steps": 2}
        defaults |= {"use_cpu": True, "disable_tqdm": True, "ddp_find_unused_parameters": False}
        items = [{"input_ids": tokens, "labels": tokens} for tokens in TOKENS]
        if masked:  # the evaluation batches of the two ranks get different numbers of labels
            items[:8] = [item | {"labels": item["labels"].where(torch.arange(6) < 2, -100)} for item in items[:8]]
        trainer = Trainer(
            language_model(lora),
            TrainingArguments(str(folder), **defaults | (arguments or {})),
            train_dataset=items,
            eval_dataset=items[: 16 if masked else 8],
            callbacks=[Observer(), *([SpreadCallback(**spread)] if spread else [])],
        )
        trainer.train(resume and str(resume))
        trainer.save_model(folder / "final")
        result |= {"state": copy_state(trainer.model), "best": trainer.state.best_model_checkpoint}
        result["losses"] = {x["step"]: x["eval_loss"] for x in trainer.state.log_history if "eval_loss" in x}
        result["final loss"] = trainer.evaluate()["eval_loss"]
    return result


def run_lightning(
    folder, spread, resume=None, arguments=None, *, manual=False, weights_only=False, scaled=False, counting=True
):
    """Train for four epochs of 3 steps, and save a checkpoint after each."""
    with launched() as result:
        import lightning
        from lightning.pytorch.callbacks import ModelCheckpoint
        from lightning.pytorch.plugins import MixedPrecision

        from anabranch.integrations.lightning import SpreadCallback

        class Module(lightning.LightningModule):
            def __init__(self):
                super().__init__()
                self.layers = nn.Sequential(nn.Linear(5, 8, bias=False), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1))
                self.automatic_optimization = not manual

            def loss(self, x):
                return (self.layers(x) - x[:, :1]).square().mean()

            def on_train_start(self):
                if counting:
                    count_ddp_allreduces(self.trainer.strategy.model, result)

            def training_step(self, x, index):
                if not manual:
                    overflows = scaled and (self.global_rank, self.current_epoch, index) == (1, 0, 2)
                    return self.loss(x) * (torch.inf if overflows else 1)
                for optimizer in self.optimizers():
                    optimizer.zero_grad()
                    self.manual_backward(self.loss(x))
                    optimizer.step()
                return None

            def validation_step(self, x):
                result.setdefault("validated", {})[self.current_epoch] = copy_state(self)

            def configure_optimizers(self):
                parts = [self.layers[:2], self.layers[2:]] if manual else [self]
                return [torch.optim.AdamW(part.parameters(), 0.02) for part in parts]

        torch.manual_seed(0)
        saver = ModelCheckpoint(folder, "{epoch}", save_top_k=-1, save_weights_only=weights_only)
        defaults = {"max_epochs": 4, "logger": False, "enable_progress_bar": False, "enable_model_summary": False}
        defaults |= {} if manual else {"accumulate_grad_batches": 2, "gradient_clip_val": 0.3}
        if scaled:
            defaults["plugins"] = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=64.0))
        callbacks = [saver, *([SpreadCallback(**spread)] if spread else [])]
        defaults |= {"accelerator": "cpu", "devices": dist.get_world_size(), "strategy": "ddp"}
        trainer = lightning.Trainer(callbacks=callbacks, **defaults | (arguments or {}))
        loader, validation = (torch.utils.data.DataLoader(rows, 4) for rows in (ROWS, ROWS[:8]))
        trainer.fit(module := Module(), loader, validation, ckpt_path=resume, weights_only=True)
        trainer.save_checkpoint(folder / "final.ckpt", weights_only=False)
        result["state"] = copy_state(module)
    return result


def run_lightning_with(options, *arguments):
    return run_lightning(*arguments, **options)
