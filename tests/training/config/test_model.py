"""What --model describes."""

import pytest

from anabranch.errors import UsageError
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.schema import ModelOptions


@pytest.mark.parametrize(
    ("text", "found", "layered"),
    [
        ("dbn", ModelDescription("dbn"), True),
        ("mlp:8-4-3", ModelDescription("mlp", (8, 4, 3)), True),
        ("package.module:function", ModelDescription("function", name="package.module:function"), False),
        ("python:Sequential", ModelDescription("object", name="Sequential"), False),
    ],
)
def test_a_text_and_what_it_says(text: str, found: ModelDescription, layered: bool) -> None:
    assert ModelDescription.parse(text) == ModelOptions(text).description == found
    assert (str(found), found.is_built_in) == (text, layered)


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("mpl:8-4-3", "unknown model 'mpl': did you mean 'mlp'"),
        ("dbn:8", "'dbn:8' is no list of layer sizes"),
        ("dbn:8-0", "'dbn:8-0' is no list of layer sizes"),
        ("mlp:8-0-3", "write two or more, each of 1 or more, as in mlp:784-500-10."),
        ("rbm:8-4", "an RBM is a dbn of one layer: use --model dbn:8-4."),
        ("dbn:8-²", "'dbn:8-²' is no list of layer sizes"),
        ("dbn:8-1234567890", "has a layer of more than 999,999,999 units"),
    ],
)
def test_what_describes_no_model(text: str, sentence: str) -> None:
    with pytest.raises(UsageError, match=sentence):
        ModelDescription.parse(text)
