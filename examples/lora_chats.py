"""Fine-tune a chat model with LoRA, sooner on two sites than on one. It needs `pip install trl peft`.

    python examples/lora_chats.py east.token chats.jsonl    # and at the other site with its own token

Each line of the file is {"messages": [{"role": "user", "content": "..."}, {"role": "assistant", "content": "..."}]}.
The sites divide each batch, and only the adapter crosses the link. If each has its own chats, pass --own-chats to train
on all of them. docs/sites.md says how to start the coordinator and make the tokens.
"""

import argparse
import json
from pathlib import Path

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers.trainer_utils import get_last_checkpoint
from trl import SFTConfig, SFTTrainer

from anabranch.integrations.transformers import SpreadCallback

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("token", type=Path)
parser.add_argument("chats", type=Path)
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
parser.add_argument("--own-chats", action="store_true", help="Add a batch from each site, which saves no time.")
options = parser.parse_args()

lines = options.chats.read_text(encoding="utf-8").strip().split("\n")
chats = Dataset.from_list([json.loads(line) for line in lines]).train_test_split(0.1, seed=0)
out = f"runs/{options.token.stem}"
has_gpu = torch.cuda.is_available()
trainer = SFTTrainer(
    options.model,
    SFTConfig(out, learning_rate=1e-3, eval_strategy="epoch", save_strategy="epoch", bf16=has_gpu, use_cpu=not has_gpu),
    train_dataset=chats["train"],
    eval_dataset=chats["test"],
    peft_config=LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"),
    callbacks=[SpreadCallback(token_file=options.token, start_sites=2, split_batches=not options.own_chats)],
)
before = trainer.evaluate()["eval_loss"]
trainer.train(resume_from_checkpoint=get_last_checkpoint(out))
trainer.save_model()
print(f"loss on this site's chats: {before:.3f} before, {trainer.evaluate()['eval_loss']:.3f} after; saved in {out}")
