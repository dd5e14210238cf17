"""Tests of strategies with compressed communication: the contract, error feedback and option validation."""

import pytest
import torch

from anabranch.errors import UsageError
from anabranch.optim import Rule
from anabranch.strategies import Allreduce, Downpour, Elastic, FetchAdd, Hosting, Strategy, strategy
from anabranch.strategies.registry.catalogue import CATALOGUE, Options
from anabranch.testing import asynchronous, synchronous
from anabranch.testing.tasks import classifier, train

SYNCHRONOUS = [name for name, entry in CATALOGUE.items() if "compress" in entry.takes and not entry.hosted]
EVERY = {"diloco": 5, "streaming-diloco": 9, "slowmo": 5}  # short rounds, because the contract's tasks have few steps


def build(name: str, compress: str, rule: Rule = synchronous.RULE) -> Strategy:
    return strategy(name, rule, Options(EVERY.get(name), compress=compress))


def test_list_of_synchronous_strategies_with_compression_is_unchanged() -> None:
    assert SYNCHRONOUS == [
        "allreduce",
        "averaging",
        "easgd-sync",
        "bmuf",
        "diloco",
        "post-local",
        "streaming-diloco",
        "slowmo",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("check", [name for name in synchronous.CHECKS if name != "resumes"])
@pytest.mark.parametrize("name", SYNCHRONOUS)
def test_synchronous_strategy_with_int8_converges_and_is_reproducible(name: str, check: str) -> None:
    synchronous.CHECKS[check](build(name, "int8"))


@pytest.mark.slow
@pytest.mark.parametrize("name", SYNCHRONOUS)
def test_resume_with_topk_restores_compression_residuals(name: str) -> None:
    synchronous.check_resumes_on(build(name, "topk:0.3"), classifier)


@pytest.mark.slow
@pytest.mark.parametrize("check", ["converges", "accounts", "repeats", "diverges"])
@pytest.mark.parametrize(("kind", "compress"), [(Downpour, "topk:0.5"), (FetchAdd, "int8"), (Elastic, "bf16")])
def test_compressed_asynchronous_strategy_converges_and_is_reproducible(kind: type, compress: str, check: str) -> None:
    asynchronous.CHECKS[check](kind(asynchronous.RULE, hosting=Hosting("ranks", 2, "hashed"), compress=compress))


@pytest.mark.parametrize("workers", [1, 2, 5])
def test_overlapping_allreduce_with_compute_gives_bitwise_identical_weights(workers: int) -> None:
    plain, overlapped = (
        train(Allreduce(synchronous.RULE, overlap=enabled), workers, classifier) for enabled in (False, True)
    )
    for one, other in zip(plain, overlapped, strict=True):
        assert torch.equal(one.weights, other.weights)
        assert one.losses == other.losses


def test_compression_has_no_effect_with_one_worker() -> None:
    assert torch.equal(*(train(build("allreduce", codec), 1, classifier)[0].weights for codec in ("none", "topk:0.01")))


def test_downpour_compression_without_server_rank_raises_usage_error() -> None:
    with pytest.raises(UsageError, match=r"--compress int8 requires a server rank .* --server window has none"):
        Downpour(compress="int8")


@pytest.mark.parametrize("name", ["zip", "bf16:2", "topk:", "topk:many", "topk:0", "topk:1.5", "topk:nan"])
def test_invalid_compression_name_raises_usage_error(name: str) -> None:
    with pytest.raises(UsageError, match="--compress"):
        Allreduce(compress=name)
