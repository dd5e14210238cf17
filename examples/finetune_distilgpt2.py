"""Fine-tune distilgpt2 on a text with real processes, and print the validation loss, the step time and the traffic.

    pip install ".[hf]"
    torchrun --nproc-per-node 2 examples/finetune_distilgpt2.py --strategy diloco

`--strategy torch-ddp` trains with PyTorch's DistributedDataParallel and no Anabranch, for comparison.
"""

import argparse
import itertools
import statistics
import time
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler
from transformers import AutoModelForCausalLM, AutoTokenizer

import anabranch

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--strategy", choices=["allreduce", "diloco", "torch-ddp"], default="allreduce")
parser.add_argument("--model", default="distilbert/distilgpt2", help="name or folder of a causal language model")
parser.add_argument("--text", type=Path, help="text file; default: the language reference that comes with Python")
parser.add_argument("--steps", type=int, default=60)
parser.add_argument("--every", type=int, default=10, help="steps between two synchronizations of DiLoCo")
parser.add_argument("--batch-size", type=int, default=2, help="sequences per process and step")
parser.add_argument("--length", type=int, default=64, help="tokens per sequence")
parser.add_argument("--validation", type=int, default=32, help="sequences held out from the end of the text")
parser.add_argument("--out", type=Path, help="folder for the fine-tuned model")
args = parser.parse_args()
if args.steps < 2 * args.every:
    parser.error("--steps must be at least twice --every, so that a whole round can be timed")

text = args.text.read_text(encoding="utf-8") if args.text else "\n".join(topics.values())
tokenizer = AutoTokenizer.from_pretrained(args.model)
tokens = torch.tensor(tokenizer(text, verbose=False)["input_ids"])
items = [{"input_ids": ids, "labels": ids} for ids in tokens.unfold(0, args.length, args.length)]
train, validation = items[: -args.validation], items[-args.validation :]
model = AutoModelForCausalLM.from_pretrained(args.model)
after_steps = []


def count_bytes_sent():
    """Return the bytes that this Linux host has sent to other hosts."""
    rows = [line.replace(":", " ").split() for line in Path("/proc/net/dev").read_text().splitlines()[2:]]
    return sum(int(row[9]) for row in rows if row[0] != "lo")


def make_optimizer(module):
    optimizer = torch.optim.AdamW(module.parameters(), lr=1e-4, fused=True)
    optimizer.register_step_post_hook(lambda *_: after_steps.append((time.perf_counter(), count_bytes_sent())))
    return optimizer


def train_with_anabranch():
    anabranch.fit(
        model,
        train,
        test=validation,
        strategy=args.strategy,
        every=args.every if args.strategy == "diloco" else None,
        optimizer=make_optimizer,
        batch_size=args.batch_size,
        max_steps=args.steps,
    )


def train_with_ddp():
    ddp = DistributedDataParallel(model.train(), gradient_as_bucket_view=True)
    optimizer, sampler = make_optimizer(ddp), DistributedSampler(train)
    for epoch in itertools.count():
        sampler.set_epoch(epoch)
        for batch in DataLoader(train, args.batch_size, sampler=sampler):
            optimizer.zero_grad()
            ddp(**batch).loss.backward()
            optimizer.step()
            if len(after_steps) == args.steps:
                return


@torch.no_grad()
def compute_validation_loss():
    model.eval()
    return statistics.mean(model(**batch).loss.item() for batch in DataLoader(validation))


dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
loss_before = compute_validation_loss() if dist.get_rank() == 0 else None
if args.strategy == "torch-ddp":
    train_with_ddp()
else:
    train_with_anabranch()
if dist.get_rank() == 0:
    seconds, sent = np.median(np.diff(after_steps[:: args.every], axis=0), axis=0) / args.every
    print(f"validation loss: {loss_before:.3f} before, {compute_validation_loss():.3f} after")
    print(f"per step: {seconds:.2f} s, {sent / 1e6:.1f} MB sent to other hosts")
    if args.out:
        model.save_pretrained(args.out)
        tokenizer.save_pretrained(args.out)
dist.barrier()
dist.destroy_process_group()
