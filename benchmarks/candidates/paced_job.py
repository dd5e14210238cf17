"""A user's program with the size and the pace of a fine-tuning on a GPU.

    python paced_job.py JOB-AS-JSON RESULT-FILE [site | RANK ADDRESS]

Its layers wait where a GPU would compute, so the cores are free for the exchange. The gradients have their real size
and add up over the examples, but the loss means nothing. With a rank and an address, it runs under DDP.
"""

import json
import os
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

MICROBATCH = 2
_PLANNED_STEPS = 1000  # `auto` must not take the job for a short one.
_DIRECTIONS = 1024


class Job(NamedTuple):
    """A job of that many `weights` in as many `tensors` as layers, whose passes take some `seconds` on one machine.

    A plain loop replaces the Trainer if it `is_loop`. A process that `is_busy` calls small operators instead of
    sleeping, as a model does whose GPU waits for Python. DDP has that many `ranks`, and may have a `hook` for bfloat16.
    A job that `is_half` runs under autocast. Its weights and gradients stay in float32, as those of a LoRA do.
    """

    weights: int = 40_000_000
    tensors: int = 32
    seconds: float = 4.0
    microbatches: int = 4
    is_loop: bool = False
    steps: int = 0
    is_busy: bool = False
    ranks: int = 1
    hook: bool = False
    is_half: bool = False


class Device:
    """The imitated GPU. The real arithmetic within a pass counts toward its time."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self.length = job.weights // job.tensors
        self.noise = torch.randn(self.length + _DIRECTIONS, generator=torch.Generator().manual_seed(0))
        self._free_at = 0.0

    def compute(self, examples: int, thirds: int, *, begins_pass: bool) -> None:
        """Wait for one layer, whose work on the `examples` takes that many `thirds` of its two passes."""
        job = self.job
        seconds = job.seconds * examples / (job.microbatches * MICROBATCH) / job.tensors * thirds / 3
        self._free_at = (time.perf_counter() if begins_pass else self._free_at) + seconds
        while job.is_busy and time.perf_counter() < self._free_at:
            self.noise[:64].neg()
        time.sleep(max(0.0, self._free_at - time.perf_counter()))


class Layer(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor, weight: Tensor, device: Device, number: int) -> Tensor:
        context.saved = (device, number, [(number + int(100 * each)) % _DIRECTIONS for each in x.tolist()])
        device.compute(len(x), 1, begins_pass=number == 0)
        return x + weight[0]

    @staticmethod
    def backward(context: Any, error: Tensor) -> tuple[Tensor, Tensor, None, None]:
        device, number, directions = context.saved
        gradient = torch.zeros(device.length)
        for start, factor in zip(directions, error.tolist(), strict=True):
            gradient.add_(device.noise[start : start + device.length], alpha=factor)
        device.compute(len(error), 2, begins_pass=number == device.job.tensors - 1)
        return error, gradient, None, None


class Model(nn.Module):
    def __init__(self, job: Job) -> None:
        super().__init__()
        self.gpu = Device(job)
        self.weights = nn.ParameterList(torch.zeros(self.gpu.length) for _ in range(job.tensors))

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        for number, weight in enumerate(self.weights):
            x = Layer.apply(x, weight, self.gpu, number)
        return {"loss": nn.functional.mse_loss(x, labels)}


def average_in_bfloat16(ranks: int, bucket: Any) -> torch.futures.Future[Tensor]:
    """Do what torch's own hook does, which refuses Gloo."""
    rounded = bucket.buffer().to(torch.bfloat16).div_(ranks)
    summed = torch.distributed.all_reduce(rounded, async_op=True).get_future()
    return summed.then(lambda _: bucket.buffer().copy_(rounded))


def train_with_trainer(job: Job, data: list[dict[str, Tensor]]) -> list[float]:
    """Return the times at which the steps end."""
    import transformers

    ends = list[float]()

    class Timer(transformers.TrainerCallback):
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            if job.hook:
                trainer.model_wrapped.register_comm_hook(
                    job.ranks, lambda ranks, bucket: average_in_bfloat16(ranks, bucket)
                )

        def on_step_end(self, _: Any, state: Any, control: Any, **__: Any) -> None:
            ends.append(time.perf_counter())
            control.should_training_stop |= state.global_step >= job.steps

    arguments = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=MICROBATCH,
        gradient_accumulation_steps=job.microbatches // job.ranks,
        max_steps=_PLANNED_STEPS,
        learning_rate=1e-5,
        optim="adamw_torch_fused",
        save_strategy="no",
        report_to="none",
        use_cpu=True,
        bf16=job.is_half,
        disable_tqdm=True,
        ddp_backend="gloo" if job.ranks > 1 else None,
        ddp_find_unused_parameters=False,
    )
    trainer = transformers.Trainer(Model(job), arguments, train_dataset=data, callbacks=[Timer()])
    trainer.train()
    return ends


def train_in_loop(job: Job, data: list[dict[str, Tensor]], *, is_site: bool) -> list[float]:
    """Return the times at which the steps end. Each site gets a part of every microbatch."""
    model = Model(job)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5, fused=True)
    # Half of such a batch is a microbatch of the Trainer.
    loader = torch.utils.data.DataLoader(data, 2 * MICROBATCH)
    accumulation = job.microbatches // 2
    if is_site:
        import anabranch

        replica = anabranch.spread(model, optimizer, steps=_PLANNED_STEPS)
        loader = replica.prepare(loader)
    ends = list[float]()
    for number, batch in enumerate(loader, 1):
        with torch.autocast("cpu", enabled=job.is_half):
            loss = model(**batch)["loss"]
        (loss / accumulation).backward()
        if number % accumulation:
            continue
        if is_site:
            replica.average_gradients()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        ends.append(time.perf_counter())
        if len(ends) == job.steps:
            break
    if is_site:
        replica.finish()
    return ends


def main() -> None:
    job = Job(*json.loads(sys.argv[1]))
    if job.ranks > 1:
        host, _, port = sys.argv[4].rpartition(":")
        ranks = {"RANK": sys.argv[3], "WORLD_SIZE": str(job.ranks), "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
        os.environ.update(ranks, MASTER_ADDR=host, MASTER_PORT=port)
    x = torch.randn(MICROBATCH * job.microbatches * _PLANNED_STEPS, generator=torch.Generator().manual_seed(1))
    data = [{"x": each, "labels": each + 1} for each in x]
    is_site = sys.argv[3:] == ["site"]
    ends = train_in_loop(job, data, is_site=is_site) if job.is_loop else train_with_trainer(job, data)
    Path(sys.argv[2]).write_text(json.dumps(ends), encoding="utf-8")


if __name__ == "__main__":
    main()
