"""Trainers with unusual epochs and losses. `real_trainers.py [plain] NAME...` trains each, and writes its result."""

import json
import os
import random
import signal
import sys
import tempfile
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset

EPOCHS = int(os.environ.get("EPOCHS", "3"))
QUIET = {"use_cpu": True, "optim": "sgd", "save_strategy": "no", "disable_tqdm": True, "report_to": []}


def pause(callbacks, step):
    """Give a test the time to join the job, or stop where it asks."""
    if step == int(os.environ.get("STOP_AT", -1)):
        signal.raise_signal(signal.SIGTERM)
    replicas = [each.replica for each in callbacks if getattr(each, "replica", None)]
    if replicas and replicas[0].size == 1 and step >= int(os.environ.get("WAIT_AT", 10**9)):
        print("waiting", flush=True)
        time.sleep(0.25)


class Wrapper:
    def __init__(self, loader):
        self.loader = loader

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        return ((2 * x, y) for x, y in self.loader)


def train_lightning(habits):
    import lightning

    lightning.seed_everything(0, verbose=False)
    x = torch.randn(48, 6)
    data = TensorDataset(x, x.sum(1, keepdim=True).sin())

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(6, 1)
            self.layer.bias.requires_grad_("unfreezes" not in habits)

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), lr=0.02)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)]

        def train_dataloader(self):
            rows = range(16 * (self.current_epoch % 3 + 1)) if "reloads" in habits else range(48)
            size = 4 * 2 ** min(self.current_epoch, 2) if "grows" in habits else 8
            loader = DataLoader(Subset(data, rows), size, shuffle=True, num_workers=int("workers" in habits))
            return Wrapper(loader) if "wrapped" in habits else loader

        def on_train_epoch_start(self):
            if "unfreezes" in habits and self.current_epoch == 2:
                self.layer.bias.requires_grad_(True)

        def on_train_batch_start(self, batch, index):
            pause(self.trainer.callbacks, self.global_step)
            return -1 if "ends" in habits and index == 4 else None

        def training_step(self, batch):
            return (self.layer(batch[0]) - batch[1]).square().mean()

        def validation_step(self, batch):
            self.log("loss", self.training_step(batch))

    module = Module()
    trainer = lightning.Trainer(
        max_epochs=EPOCHS,
        reload_dataloaders_every_n_epochs=int("reloads" in habits or "grows" in habits),
        accumulate_grad_batches=2 if "accumulates" in habits else 1,
        **dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False),
    )
    trainer.fit(module, val_dataloaders=None if "ends" in habits else DataLoader(data, 48))
    return module, trainer.global_step


def train_trainer(habits):
    import transformers

    transformers.set_seed(0)
    sizes = {"vocab_size": 40, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1}
    dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    model = transformers.BertForSequenceClassification(
        transformers.BertConfig(num_attention_heads=2, **sizes, **dropout)
    )
    model.bert.pooler.requires_grad_("unfreezes" not in habits)
    data = [{"input_ids": ids, "labels": int(ids[0] > 20)} for ids in torch.randint(1, 40, (40, 6))]

    class Callback(transformers.TrainerCallback):
        def on_epoch_begin(self, args, state, control, **_):
            if "unfreezes" in habits and round(state.epoch) == 2:
                model.bert.pooler.requires_grad_(True)

        def on_step_end(self, args, state, control, **_):
            pause(trainer.callback_handler.callbacks, state.global_step)
            control.should_epoch_stop |= "ends" in habits and state.global_step % 3 == 0

    sampling = {"train_sampling_strategy": "group_by_length"} if "by_length" in habits else {}
    arguments = transformers.TrainingArguments(
        "out", per_device_train_batch_size=8, num_train_epochs=EPOCHS, logging_strategy="no", **sampling, **QUIET
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
    trainer = transformers.Trainer(
        model, arguments, train_dataset=data, callbacks=[Callback()], optimizers=(optimizer, None)
    )
    trainer.train()
    return model, trainer.state.global_step


def train_grpo(habits):
    import datasets
    import tokenizers
    import transformers
    import trl

    transformers.set_seed(0)
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(x): x for x in range(40)}, unk_token="2"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1")
    sizes = {"vocab_size": 40, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1}
    folder = tempfile.mkdtemp(dir=".")
    transformers.LlamaForCausalLM(transformers.LlamaConfig(num_attention_heads=2, **sizes)).save_pretrained(folder)

    def roll_out(prompts, trainer):
        draws = [random.Random(f"{prompt} {index % 2}") for index, prompt in enumerate(prompts)]
        lengths = [2 + int(prompt) % 4 * 3 for prompt in prompts]
        ids = [[*draw.sample(range(3, 40), length), 1] for draw, length in zip(draws, lengths, strict=True)]
        return {
            "prompt_ids": [[int(x)] for x in prompts],
            "completion_ids": ids,
            "logprobs": [[0.0] * len(x) for x in ids],
        }

    def reward(completion_ids, **_):
        return [sum(ids) / 100 for ids in completion_ids]

    batch = {"per_device_train_batch_size": 8, "gradient_accumulation_steps": 2 if "accumulates" in habits else 1}
    plain = {"bf16": False, "gradient_checkpointing": False}
    config = trl.GRPOConfig(
        "out", learning_rate=0.1, max_steps=3, num_generations=2, loss_type=habits[0], **batch, **plain, **QUIET
    )
    data = datasets.Dataset.from_dict({"prompt": [str(x) for x in range(3, 27)]})
    trainer = trl.GRPOTrainer(folder, reward, config, data, processing_class=tokenizer, rollout_func=roll_out)
    trainer.train()
    return trainer.model, trainer.state.global_step


if __name__ == "__main__":
    results = {}
    for name in (each for each in sys.argv[1:] if each != "plain"):
        kind, *habits = name.split("+")
        model, steps = globals()[f"train_{kind}"](habits)
        results[name] = {"weights": nn.utils.parameters_to_vector(model.parameters()).tolist(), "steps": steps}
    Path(f"result-{os.getpid()}.json").write_text(json.dumps(results))
