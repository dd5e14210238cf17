"""The real 8-bit AdamW of bitsandbytes, which has the name of torch's, another state, and nested checkpoints."""

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from anabranch.optim.scaling import is_normalizing
from anabranch.optim.sharing import adopt_optimizers, describe_optimizer, share_optimizers

bitsandbytes = pytest.importorskip("bitsandbytes")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
ROWS = torch.randn(32, 80, generator=torch.Generator().manual_seed(0))


class Model(nn.Linear):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(80, 80)

    def forward(self, x):
        return {"loss": (super().forward(x) - x).square().mean()}


def make(bits=8):
    model = Model()
    return model, bitsandbytes.optim.AdamW(model.parameters(), 0.01, optim_bits=bits)


def take_steps(model, optimizer):
    for x in ROWS.split(8):
        optimizer.zero_grad()
        model(x)["loss"].backward()
        optimizer.step()


def test_package_and_bits_tell_three_optimizers_of_one_name_apart():
    optimizers = [torch.optim.AdamW(Model().parameters()), make(8)[1], make(32)[1]]
    assert len({type(each).__name__ for each in optimizers}) == 1
    assert len(set(map(describe_optimizer, optimizers))) == 3
    assert "of bitsandbytes" in describe_optimizer(optimizers[1])
    assert "state1 (uint8)" in describe_optimizer(optimizers[1])
    assert all(map(is_normalizing, optimizers))
    assert not any(each.state for each in optimizers)


def test_newcomer_takes_the_same_steps_with_the_quantized_state():
    (member, optimizer), (newcomer, other) = make(), make()
    take_steps(member, optimizer)
    newcomer.load_state_dict(member.state_dict())
    adopt_optimizers([other], [*newcomer.parameters()], share_optimizers([optimizer], [*member.parameters()]))
    take_steps(member, optimizer)
    take_steps(newcomer, other)
    assert torch.equal(member.weight, newcomer.weight)


def test_trainer_stores_the_state_as_tensors_and_resumes_from_it(tmp_path):
    import transformers

    from anabranch.integrations.transformers import SpreadCallback

    def train(checkpoint=None):
        model, optimizer = make()
        settings = {"use_cpu": True, "disable_tqdm": True, "max_steps": 6, "save_steps": 3}
        trainer = transformers.Trainer(
            model,
            transformers.TrainingArguments(tmp_path, **settings),
            train_dataset=[{"x": x} for x in ROWS],
            optimizers=(optimizer, None),
            callbacks=[SpreadCallback("averaging", every=2)],
        )
        trainer.train(checkpoint)
        return model.weight

    weights = train()
    stored = load_file(tmp_path / "checkpoint-3/anabranch_state_0.safetensors")
    assert sum(x.dtype == torch.uint8 and x.shape == weights.shape for x in stored.values()) == 2
    assert len(stored["header"]) < weights.numel()
    assert torch.equal(train(str(tmp_path / "checkpoint-3")), weights)
