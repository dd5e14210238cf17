"""`--parallelism fsdp` trains as an unsharded run does, and says what it cannot do."""

import json
from functools import cache
from pathlib import Path

import pytest
import torch
from fsdp_ranks import list_cases
from tokenizers import Tokenizer, models
from torch_ranks import run_torch

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("warm_transformers")]

SCRIPT = Path(__file__).with_name("fsdp_ranks.py")
CASES = list(list_cases(Path()))
ON_THREE = ["allreduce", "padding and accumulation", "a batch of one", "clipping", "transformer", "llama"]
ON_THREE += ["routed layers on older torch"]
ERRORS = {
    "blocks in another order": "ran different blocks of the model",
    "scalar": "has a parameter without dimensions",
    "powersgd": "powersgd",
    "demo": "demo",
    "downpour": "requires workers that take their steps together",
    "adafactor": "Adafactor may need whole parameters",
    "divergence": "To fix this",
    "encoder": "is not a causal language model",
}
# The cases of each launch, by its number of ranks. One launch of all would come close to its time limit.
GROUPS = {4: [CASES[::2], CASES[1::2], ERRORS], 3: [[*ON_THREE, "already sharded"]]}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    import transformers

    folder = tmp_path_factory.mktemp("fsdp")
    text = "a stream leaves the river and joins it again. " * 40
    (folder / "book.txt").write_text(text)
    letters = {letter: number for number, letter in enumerate(sorted(set(text)))}
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=Tokenizer(models.BPE(letters, [])))
    sizes = {"vocab_size": 23, "hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
    sizes |= {"max_position_embeddings": 12, "bos_token_id": 0, "eos_token_id": 0}
    no_dropout = {"resid_pdrop": 0, "embd_pdrop": 0, "attn_pdrop": 0}
    torch.manual_seed(0)
    for name, model in {
        "llama": transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, intermediate_size=9)).bfloat16(),
        "gpt2": transformers.GPT2Model(transformers.GPT2Config(**sizes, **no_dropout)),  # stored without the prefix
        "bert": transformers.BertForMaskedLM(transformers.BertConfig(**sizes, intermediate_size=9)),
    }.items():
        model.save_pretrained(folder / name, max_shard_size="4KB")
        tokenizer.save_pretrained(folder / name)
    return folder


@cache
def launch(folder, ranks, parts, names):
    """Return the finished launcher, and each rank's results if it has succeeded."""
    process = run_torch(ranks, [str(SCRIPT), str(folder), str(parts), *names], folder, seconds=280)
    files = [] if process.returncode else [folder / f"{parts}-{rank}.json" for rank in range(ranks)]
    return process, [json.loads(file.read_text()) for file in files]


def run_case(folder, ranks, parts, name):
    """Return each rank's result of a case. It runs with the other cases of its group."""
    [group] = [group for group in GROUPS[ranks] if name in group]
    process, results = launch(folder, ranks, parts, tuple(group))
    assert process.returncode == 0, process.stderr
    return [each[name] for each in results]


def check_equal(name, difference):
    assert isinstance(difference, float), difference
    assert difference < (1e-5 if name in ("llama", "gpt2") else 1e-9)  # transformers computes the loss in float32


@pytest.mark.parametrize("name", CASES)
def test_two_sharded_workers_equal_unsharded_ones(folder, name):
    check_equal(name, run_case(folder, 4, 2, name)[0])


@pytest.mark.core
@pytest.mark.parametrize("name", ON_THREE)
def test_three_shards_in_the_users_process_group_equal_one_process(folder, name):
    check_equal(name, run_case(folder, 3, 3, name)[0])


@pytest.mark.parametrize("name", ERRORS)
def test_every_rank_gets_a_clear_error(folder, name):
    for error in run_case(folder, 4, 2, name):
        assert ERRORS[name] in error
        assert "Traceback" not in error


def test_a_module_that_is_already_sharded_is_rejected(folder):
    assert all("is already sharded" in error for error in run_case(folder, 3, 3, "already sharded"))
