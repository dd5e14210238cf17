import copy
import json
import pickle

import pytest
import torch

from anabranch.utils.overridable import OverridableKeyword, drop_overridden, register_with_yaml


def receive(**keywords):
    return drop_overridden(keywords)


def forward(**keywords):
    return receive(**keywords)


@pytest.fixture
def arguments():
    return {"workers": 2, OverridableKeyword("dtype"): "float64"}


@pytest.mark.parametrize("function", [receive, forward])
@pytest.mark.parametrize("duplicate", [lambda each: each, dict, copy.deepcopy, lambda each: {**each, "workers": 2}])
def test_repeated_keyword_wins_in_either_order_and_leaves_the_dict_usable(function, duplicate, arguments):
    arguments = duplicate(arguments)
    for _ in range(100):  # The interpreter specializes instructions that run often.
        assert function(dtype="float32", **arguments) == {"workers": 2, "dtype": "float32"}
        assert function(**arguments, dtype="float32") == {"workers": 2, "dtype": "float32"}
        assert function(**arguments) == {"workers": 2, "dtype": "float64"}
    assert [arguments[name] for name in arguments] == [2, arguments["dtype"]]


def test_dict_behaves_like_one_with_plain_keys(arguments):
    plain = {"workers": 2, "dtype": "float64"}
    assert dict(arguments) == {**arguments} == dict(**arguments) == plain
    assert json.loads(json.dumps(arguments)) == pickle.loads(pickle.dumps(arguments)) == plain
    assert (lambda **keywords: keywords["dtype"])(**arguments) == "float64"
    assert (lambda workers, dtype: (workers, dtype))(**arguments) == (2, "float64")
    assert {**arguments, "dtype": "float32"} == arguments | {"dtype": "float32"} == {"workers": 2, "dtype": "float32"}


def test_other_keywords_cannot_be_repeated(arguments):
    with pytest.raises(TypeError, match="multiple values"):
        receive(workers=3, **arguments)


def test_torch_loads_saved_keywords_as_plain_strings(arguments, tmp_path):
    torch.save({"settings": dict(arguments)}, tmp_path / "best.pt")
    loaded = torch.load(tmp_path / "best.pt", weights_only=True)["settings"]
    assert loaded == arguments
    assert set(map(type, loaded)) == {str}


@pytest.mark.parametrize("dump", ["safe_dump", "dump"])
def test_yaml_writes_keywords_as_plain_strings(dump, arguments):
    dump = getattr(pytest.importorskip("yaml"), dump)
    register_with_yaml()
    assert dump(arguments) == "dtype: float64\nworkers: 2\n"
