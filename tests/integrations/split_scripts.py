"""One recipe in several frameworks, with split batches. The arguments are the framework, the test, a name and a URL.

Each example repeats a token of its own, by which the embedding records it. East then trains again, alone.
In the test "kill", west is slower and kills itself once. In "exact", SGD with a mean in every step equals one site.
In "gradients", AdamW with clipping does so under allreduce. "kill" is followed by "local" or "exact".
In "exact late", east begins alone, and slows down until west trains.
"""

import importlib
import json
import os
import signal
import sys
import time
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from site_threads import wait_until
from time_limits import scale_timeout
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import anabranch
from anabranch.sites.protocol.exchange import Exchanger

EPOCHS, BATCH, KILL_STEP, VOCABULARY = 4, 6, 9, 48
TOKENS = list(range(2, 42))  # The last batch of an epoch is short.
PROCESSES = int(os.environ.get("WORLD_SIZE", 1))


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, 4)
        self.head = nn.Linear(4, VOCABULARY)

    def forward(self, tokens):
        return nn.functional.cross_entropy(self.head(self.embedding(tokens)), tokens)


def make_optimizer(model):
    return torch.optim.SGD(model.parameters(), 0.3) if TEST == "exact" else torch.optim.AdamW(model.parameters(), 0.01)


def record(embedding, name, get_step):
    def note(module, inputs):
        if not (module.training and torch.is_grad_enabled()):
            return
        if (name, TEST, get_step()) == ("west", "kill", KILL_STEP) and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        tokens = inputs[0][inputs[0] > 1].tolist()
        with Path(f"{name}.jsonl").open("a") as file:
            file.write(json.dumps([get_step(), tokens]) + "\n")
        if (name, METHOD) == ("east", "late") and get_step() and not Path("west.jsonl").exists():
            wait_until(Path("west.ready").exists)
            time.sleep(scale_timeout(0.2))
        if name == "north" or (name, TEST) == ("west", "kill"):
            time.sleep(0.02 * len(inputs[0]))

    embedding.register_forward_pre_hook(note)
    Path(f"{name}.ready").touch()


def run_loop(name, site):
    model = Model()
    wrapper, sampler = model, None
    if PROCESSES > 1:
        dist.init_process_group("gloo")
        wrapper, sampler = nn.parallel.DistributedDataParallel(model), DistributedSampler(TOKENS, seed=7)
    loader = DataLoader(TOKENS, BATCH, shuffle=sampler is None, sampler=sampler, num_workers=name == "east")
    optimizer = make_optimizer(model)
    with anabranch.spread(wrapper, optimizer, out=name, **site) as replica:
        record(model.embedding, name, lambda: replica.steps)
        loader = replica.prepare(loader)
        for _ in range(EPOCHS):
            for tokens in loader:
                optimizer.zero_grad()
                wrapper(tokens).backward()
                optimizer.step()
    return model, replica.steps, []


def run_accelerate(name, site):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    model = Model()
    optimizer = make_optimizer(model)
    wrapper, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(TOKENS, BATCH, shuffle=True))
    with anabranch.spread(wrapper, optimizer, steps=28, out=name, **site) as replica:
        record(model.embedding, name, lambda: replica.steps)
        for tokens in replica.batches(loader):
            with accelerator.accumulate(wrapper):
                accelerator.backward(wrapper(tokens))
                optimizer.step()
                optimizer.zero_grad()
    return model, replica.steps, []


def make_trainer(kind, model, settings):
    import tokenizers
    import transformers

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"<{x}>": x for x in range(VOCABULARY)}, "<0>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<0>", eos_token="<1>")
    rows = [{"input_ids": [x] * (2 + x % 5)} for x in TOKENS]
    if kind == "plain":
        collator = transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)
        return transformers.Trainer(model, transformers.TrainingArguments(**settings), collator, rows)

    import trl
    from datasets import Dataset

    settings |= {"bf16": False, "gradient_checkpointing": False}
    if kind == "packing":
        arguments = trl.SFTConfig(**settings | {"per_device_train_batch_size": 3}, packing=True, max_length=8)
        return trl.SFTTrainer(model, arguments, train_dataset=Dataset.from_list(rows), processing_class=tokenizer)
    pairs = Dataset.from_list([{"prompt": f"<{x}> ", "chosen": f"<{x}> ", "rejected": "<47> "} for x in TOKENS])
    reference = type(model)(model.config)
    return trl.DPOTrainer(model, reference, trl.DPOConfig(**settings), train_dataset=pairs, processing_class=tokenizer)


def run_trainer(name, site, kind="plain", accumulate=1):
    import transformers

    from anabranch.integrations.transformers import SpreadCallback

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=VOCABULARY, **sizes))
    settings = {"output_dir": name, "use_cpu": True, "disable_tqdm": True, "num_train_epochs": EPOCHS}
    settings |= {"per_device_train_batch_size": BATCH // accumulate, "gradient_accumulation_steps": accumulate}
    settings |= {"logging_steps": 3, "save_steps": 8, "learning_rate": 0.01, "seed": 1 + (name == "west")}
    if TEST == "exact":
        settings |= {"optim": "sgd", "max_grad_norm": 0}
    elif TEST == "gradients":
        settings |= {"max_grad_norm": 0.1, "adam_epsilon": 1e-5}  # A smaller one would amplify the rounding errors.
    trainer = make_trainer(kind, model, settings)
    if name != "alone":
        trainer.add_callback(SpreadCallback(**site))
    record(model.model.embed_tokens, name, lambda: trainer.state.global_step)
    Path(name).mkdir(exist_ok=True)
    result = trainer.train(transformers.trainer_utils.get_last_checkpoint(name))
    logs = [x[key] for x in trainer.state.log_history if "loss" in x for key in ("step", "loss", "learning_rate")]
    return model, result.global_step, [*logs, result.training_loss]


def run_unequal_trainers(name, site):
    return run_trainer(name, site, accumulate=BATCH if name == "west" else 2)


def run_lightning(name, site, package="lightning.pytorch"):
    lightning = importlib.import_module(package)

    from anabranch.integrations.lightning import SpreadCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, tokens):
            assert self.optimizers().param_groups[0]["lr"] in (0.01, 0.3)
            assert len(tokens) <= microbatch
            self.log("loss", loss := self.model(tokens), on_epoch=True, sync_dist=True)
            return loss

        def on_train_epoch_end(self):
            logs.append(float(self.trainer.callback_metrics.get("loss_epoch", 0)))

        def configure_optimizers(self):
            return make_optimizer(self)

    logs = []
    # West's own batch is smaller than the job's if it has one process, and otherwise larger.
    microbatch, accumulate = (2, 2) if name == "west" else (3, 2)
    callbacks = [SpreadCallback(**site), lightning.callbacks.ModelCheckpoint(name, save_last=True)]
    settings = {"accumulate_grad_batches": accumulate, "log_every_n_steps": 3, "enable_progress_bar": False}
    settings |= {"gradient_clip_val": 0.1} if TEST == "gradients" else {}
    trainer = lightning.Trainer(
        accelerator="cpu", devices=PROCESSES, max_epochs=EPOCHS, callbacks=callbacks, logger=False, **settings
    )
    module = Module()
    record(module.model.embedding, name, lambda: trainer.global_step)
    trainer.fit(module, DataLoader(TOKENS[:36], microbatch, shuffle=True), ckpt_path="last")
    return module, trainer.global_step, logs


FRAMEWORKS = {
    "loop": run_loop,
    "accelerate": run_accelerate,
    "trainer": run_trainer,
    "accumulation": partial(run_trainer, accumulate=BATCH),
    "packing": partial(run_trainer, kind="packing"),
    "dpo": partial(run_trainer, kind="dpo"),
    "lightning": run_lightning,
}
VARIANTS = {"unequal": run_unequal_trainers, "pytorch_lightning": partial(run_lightning, package="pytorch_lightning")}


def record_ballots():
    """Return a list that gets, for each round, whether it has begun during the backward pass and was not repeated."""
    are_early, note_commit = [], Exchanger.note_commit

    def note(self, job, ballot):
        are_early.append(ballot.is_early and not ballot.is_repeated)
        note_commit(self, job, ballot)

    Exchanger.note_commit = note
    return are_early


def main(name, **site):
    are_early = record_ballots()
    torch.manual_seed(0)
    strategy = "averaging --every 1" if TEST == "exact" else "auto --delay 1" if METHOD == "local" else "allreduce"
    model, steps, logs = (FRAMEWORKS | VARIANTS)[FRAMEWORK](name, {"strategy": strategy, "split_batches": True, **site})
    if os.environ.get("RANK", "0") == "0":
        torch.save({"steps": steps, "logs": logs, "early": sum(are_early), "weights": model.state_dict()}, f"{name}.pt")


if __name__ == "__main__":
    FRAMEWORK, TEST, NAME, ADDRESS = sys.argv[1:]
    TEST, _, METHOD = TEST.partition(" ")
    SITES = 1 if METHOD == "late" else len(list(Path().glob("*.token")))
    main(NAME, join=ADDRESS, token_file=f"{NAME}.token", min_sites=SITES)
    if NAME == "east":
        main("alone", join=dist.HashStore(), strategy="averaging --every 1")
