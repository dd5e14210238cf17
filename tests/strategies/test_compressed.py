"""Strategies that send less keep the same contract, and never lose what they leave out."""

import pytest
import torch

from anabranch.errors import UsageError
from anabranch.optim import Rule
from anabranch.strategies import Allreduce, Downpour, Elastic, FetchAdd, Hosting, Strategy, strategy
from anabranch.strategies.catalogue import CATALOGUE, Options
from anabranch.testing import asynchronous, synchronous
from anabranch.testing.tasks import classifier, train

IN_STEP = [name for name, entry in CATALOGUE.items() if "compress" in entry.takes and not entry.hosted]
EVERY = {"diloco": 5, "streaming-diloco": 9, "slowmo": 5}  # of the few steps of the contract's tasks


def build(name: str, compress: str, rule: Rule = synchronous.RULE) -> Strategy:
    return strategy(name, rule, Options(EVERY.get(name), compress=compress))


def test_all_that_send_gradients_or_updates_can() -> None:
    assert IN_STEP == [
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
@pytest.mark.parametrize("name", IN_STEP)
def test_in_step_they_keep_the_contract(name: str, check: str) -> None:
    synchronous.CHECKS[check](build(name, "int8"))


@pytest.mark.slow
@pytest.mark.parametrize("name", IN_STEP)
def test_stopped_and_resumed_they_know_what_was_not_sent(name: str) -> None:
    synchronous.check_resumes_on(build(name, "topk:0.3"), classifier)


@pytest.mark.slow
@pytest.mark.parametrize("check", ["converges", "accounts", "repeats", "diverges"])
@pytest.mark.parametrize(("kind", "compress"), [(Downpour, "topk:0.5"), (FetchAdd, "int8"), (Elastic, "bf16")])
def test_at_their_own_pace_they_keep_theirs(kind: type, compress: str, check: str) -> None:
    asynchronous.CHECKS[check](kind(asynchronous.RULE, hosting=Hosting("ranks", 2, "hashed"), compress=compress))


@pytest.mark.parametrize("workers", [1, 2, 5])
def test_overlap_changes_no_bit(workers: int) -> None:
    plain, overlapped = (
        train(Allreduce(synchronous.RULE, overlap=each), workers, classifier) for each in (False, True)
    )
    for one, other in zip(plain, overlapped, strict=True):
        assert torch.equal(one.weights, other.weights)
        assert one.losses == other.losses


def test_one_worker_sends_nothing() -> None:
    assert torch.equal(*(train(build("allreduce", how), 1, classifier)[0].weights for how in ("none", "topk:0.01")))


def test_windows_cannot_decompress() -> None:
    with pytest.raises(UsageError, match="--compress int8 needs a rank that decompresses, which --server window has"):
        Downpour(compress="int8")


@pytest.mark.parametrize("name", ["zip", "bf16:2", "topk:", "topk:many", "topk:0", "topk:1.5", "topk:nan"])
def test_what_is_no_compression_is_refused(name: str) -> None:
    with pytest.raises(UsageError, match="--compress"):
        Allreduce(compress=name)
