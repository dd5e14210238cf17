"""A tiny random Llama with its tokenizer, and made-up data in the forms that fine-tuning tools read."""

import json
import random

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

TEMPLATE = (
    "{% for m in messages %}{{ m.role }}: {{ m.content }}</s>{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% endif %}"
)


def write_inputs(folder):
    generator = random.Random(0)
    sums = [(generator.randrange(50), generator.randrange(50)) for _ in range(64)]
    turns = [(f"Add {a} and {b}.", f"That makes {a + b}." + " Sure." * (a % 4)) for a, b in sums]
    tables = {
        "chats": [
            {"messages": [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]}
            for question, answer in turns
        ],
        "pairs": [
            {"prompt": question, "chosen": f" {answer}", "rejected": " Who knows?"} for question, answer in turns
        ],
        "alpaca": [{"instruction": question, "input": "", "output": answer} for question, answer in turns],
    }
    for name, rows in tables.items():
        (folder / name).mkdir()
        (folder / name / "train.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    (folder / "alpaca/dataset_info.json").write_text(json.dumps({"sums": {"file_name": "train.jsonl"}}))
    tokenizer = _train_tokenizer([text for turn in turns for text in turn])
    tokenizer.save_pretrained(folder / "model")
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), pad_token_id=0, **sizes)).save_pretrained(folder / "model")


def _train_tokenizer(texts):
    core = Tokenizer(models.BPE())
    core.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    core.decoder = decoders.ByteLevel()
    special = {"pad_token": "<pad>", "bos_token": "<s>", "eos_token": "</s>"}
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(vocab_size=280, special_tokens=[*special.values()], initial_alphabet=alphabet)
    core.train_from_iterator(texts, trainer)
    return PreTrainedTokenizerFast(tokenizer_object=core, chat_template=TEMPLATE, **special)
