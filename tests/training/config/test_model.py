"""Parsing of `--model` strings."""

import pytest

from anabranch.errors import UsageError
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.schema import ModelOptions


@pytest.mark.parametrize(
    ("text", "expected", "built_in"),
    [
        ("dbn", ModelDescription("dbn"), True),
        ("mlp:8-4-3", ModelDescription("mlp", (8, 4, 3)), True),
        ("package.module:function", ModelDescription("function", name="package.module:function"), False),
        ("python:Sequential", ModelDescription("object", name="Sequential"), False),
    ],
)
def test_model_string_is_parsed_and_formatted_back(text: str, expected: ModelDescription, built_in: bool) -> None:
    assert ModelDescription.parse(text) == ModelOptions(text).description == expected
    assert (str(expected), expected.is_built_in) == (text, built_in)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("mpl:8-4-3", "Unknown model 'mpl'. Did you mean 'mlp'"),
        ("dbn:8", "Invalid layer sizes in 'dbn:8'"),
        ("dbn:8-0", "Invalid layer sizes in 'dbn:8-0'"),
        ("mlp:8-0-3", "two or more positive integers, as in mlp:784-500-10."),
        ("rbm:8-4", "To train an RBM, use a DBN with one layer: --model dbn:8-4."),
        ("dbn:8-²", "Invalid layer sizes in 'dbn:8-²'"),
        ("dbn:8-1234567890", "has a layer with more than 999,999,999 units"),
    ],
)
def test_invalid_model_string_raises_usage_error(text: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        ModelDescription.parse(text)
