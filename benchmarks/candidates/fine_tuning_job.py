"""A user's training script, which `sites/fine_tuning.py` times as a whole command.

    python fine_tuning_job.py RUN DATA SITE [ADDRESS]

RUN is a `Run` as JSON, and DATA the file of its examples. The script writes its times and its loss to SITE.json.
The Trainer's scripts are the same alone and under `anabranch host`. A peer's site meets the others at ADDRESS.
"""

import json
import os
import sys
import time
from contextlib import ExitStack
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

if __name__ == "__main__":  # The imports too get only the site's one core.
    _CORES = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {_CORES[int(sys.argv[3]) % len(_CORES)]})

import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader, RandomSampler, StackDataset

ALONE = "one site"
OURS = "two sites"
UNEQUAL = "two sites, one of half the speed"
BATCHES = {"lora": 16, "vision": 64, "small": 16}
TUNING_SEED = 100


class Run(NamedTuple):
    """A job on `sites`, which are ours or a peer's. A peer has a `variant`: its period and delay, or DDP's bits."""

    task: str
    model: str
    steps: int
    rate: float
    seed: int = TUNING_SEED
    sites: str = ALONE
    variant: tuple[int, ...] = ()

    @property
    def title(self) -> str:
        return ", ".join(map(str, [self.task, f"rate {self.rate}", f"seed {self.seed}", self.sites, *self.variant]))


class Clock(transformers.TrainerCallback):
    """The start of each step. `slowness` prolongs its passes."""

    def __init__(self, slowness: float) -> None:
        self._slowness = slowness
        self.starts = list[float]()

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self.starts.append(time.monotonic())

    def on_pre_optimizer_step(self, *_: Any, **__: Any) -> None:
        time.sleep((self._slowness - 1) * (time.monotonic() - self.starts[-1]))


def make_model(run: Run) -> nn.Module:
    if run.task == "vision":
        return transformers.AutoModelForImageClassification.from_pretrained(run.model, num_labels=10).train()
    if run.task == "small":
        shape = {"hidden_size": 128, "intermediate_size": 408, "num_hidden_layers": 6, "num_attention_heads": 4}
        return transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=256, use_cache=False, **shape))
    import peft

    adapter = peft.LoraConfig(r=8, lora_alpha=16, fan_in_fan_out=True, task_type="CAUSAL_LM")
    return peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained(run.model), adapter).train()


def train_with_trainer(run: Run, model: nn.Module, data: Any, clock: Clock) -> None:
    arguments = transformers.TrainingArguments(
        per_device_train_batch_size=BATCHES[run.task],
        num_train_epochs=1,
        learning_rate=run.rate,
        warmup_steps=run.steps // 10,
        logging_steps=10,
        save_strategy="no",
        use_cpu=True,
        seed=run.seed,
    )
    trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=[clock])
    assert trainer.train().global_step == run.steps


def train_in_loop(run: Run, model: nn.Module, data: Any, clock: Clock, site: int, address: str) -> None:
    """Train in a plain loop. For the Trainer's tasks, it has the same recipe and order."""
    trained = nn.ParameterList(p for p in model.parameters() if p.requires_grad)
    groups = [{"params": trained}]
    if run.task == "vision":
        groups = [{"params": model.base_model.parameters()}, {"params": model.classifier.parameters(), "lr": 0.003}]
    optimizer = torch.optim.AdamW(groups, run.rate, weight_decay=0.01 if run.task == "vision" else 0, fused=True)
    scheduler = transformers.get_linear_schedule_with_warmup(optimizer, run.steps // 10, run.steps)
    # With a generator of its own, the sampler has the same order without Anabranch.
    sampler = RandomSampler(data, generator=torch.Generator().manual_seed(run.seed))
    loader = DataLoader(data, BATCHES[run.task], sampler=sampler)
    forward = model

    def train(steps: int) -> None:
        for batch in islice(batches, steps):
            clock.on_step_begin()
            optimizer.zero_grad()
            forward(**({name: x.chunk(2)[site] for name, x in batch.items()} if address else batch)).loss.backward()
            if run.task != "vision":
                nn.utils.clip_grad_norm_(trained, 1)
            optimizer.step()
            scheduler.step()

    with ExitStack() as stack:
        if run.sites == OURS:
            import anabranch

            replica = stack.enter_context(anabranch.spread(model, optimizer, steps=run.steps, scheduler=scheduler))
            loader = replica.prepare(loader)
        elif run.sites == "DDP":
            forward = wrap_in_ddp(model, site, address, *run.variant)
        elif run.sites == "torchft":
            from harness.torchft_site import join_torchft

            every, delay = run.variant
            options = {"outer": (1, 0.2), "delay": delay}
            stack.enter_context(join_torchft(trained, optimizer, every, f"http://{address}", str(site), 2, **options))
        batches = iter(loader)
        if run.sites == "Flower":
            from harness.flower_site import join_flower

            join_flower(address, trained, lambda: train(*run.variant))
        else:
            train(run.steps + 1)


def wrap_in_ddp(model: nn.Module, site: int, address: str, bits: int) -> nn.Module:
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

    torch.distributed.init_process_group("gloo", f"tcp://{address}", rank=site, world_size=2)
    # The sites have equal seeds, so the frozen weights need not cross the link.
    has_unused = hasattr(model, "dinov2")  # its mask token
    options = {"init_sync": False, "broadcast_buffers": False, "find_unused_parameters": has_unused}
    wrapped = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True, bucket_cap_mb=1, **options)
    if bits == 16:
        wrapped.register_comm_hook(None, fp16_compress_hook)
    return wrapped


@torch.no_grad()
def evaluate(run: Run, model: nn.Module, data: Any) -> dict[str, float]:
    loss = 0.0
    correct = 0
    for batch in DataLoader(data, BATCHES[run.task]):
        output = model.eval()(**batch)
        loss += output.loss.item() * len(output.logits)
        if run.task == "vision":
            correct += int((output.logits.argmax(1) == batch["labels"]).sum())
    return {"loss": loss / len(data)} | ({"accuracy": correct / len(data)} if run.task == "vision" else {})


def main(run: Run, data_file: str, site: int, address: str = "") -> None:
    training, validation, test = (StackDataset(**part) for part in torch.load(data_file, weights_only=True))
    transformers.set_seed(run.seed)
    clock = Clock(2 if run.sites == UNEQUAL and site else 1)
    model = make_model(run)
    if run.task == "vision" or address:
        train_in_loop(run, model, training, clock, site, address)
    else:
        train_with_trainer(run, model, training, clock)
    result = {"starts": clock.starts, "end": time.monotonic()}
    result["scores"] = evaluate(run, model, validation if run.seed == TUNING_SEED else test)
    Path(data_file).with_name(f"{site}.json").write_text(json.dumps(result), encoding="utf-8")


if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
    main(Run(*json.loads(sys.argv[1])), sys.argv[2], int(sys.argv[3]), *sys.argv[4:])
