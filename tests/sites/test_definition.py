"""What sites compare, whose weights win, and the versions of the protocol and of the token."""

from contextlib import closing
from dataclasses import replace

import pytest
import torch
from site_threads import RelayCoordinator, wait_until
from torch import nn
from torch.distributed import FileStore, PrefixStore

from anabranch.errors import UsageError
from anabranch.job.checksums import project_values
from anabranch.job.model_meaning import describe_meaning
from anabranch.job.shared_settings import describe_module
from anabranch.sites import Coordinator, Position, compare_properties
from anabranch.sites.log.job import Origin
from anabranch.sites.log.origins import UNKNOWN_MODEL, Weights, compare_origins
from anabranch.sites.transport.direct.store_client import StoreClient
from anabranch.sites.transport.relay import hub
from anabranch.sites.transport.relay.client import RelayClient
from anabranch.sites.transport.relay.tokens import Token


@pytest.mark.parametrize(
    ("site", "job", "verdict"),
    [
        ((0, ""), (0, ""), "follow"),
        ((0, "a"), (0, ""), "replace"),
        ((0, ""), (0, "a"), "follow"),
        ((0, "a"), (1, ""), "refuse"),
        ((0, "a"), (0, "b"), "refuse"),
        ((0, "a"), (9, "a"), "follow"),
        ((0, "a"), (9, UNKNOWN_MODEL, True), "follow"),
        ((9, "", True), (3, ""), "replace"),
        ((9, "a", True), (3, "a"), "replace"),
        ((9, "", True), (0, "a"), "refuse"),
        ((9, "", True), (3, "", True), "refuse"),
        ((3, "", True), (9, ""), "refuse"),
    ],
)
def test_trained_weights_give_way_only_to_their_own_continuation(site, job, verdict):
    both = [
        Weights(Position(number, rounds, 0), Origin(*origin)) for number, (rounds, *origin) in enumerate([site, job])
    ]
    assert compare_origins(*both) == verdict


def compare(*modules):
    return list(compare_properties(*(describe_meaning(module, lambda *_: None) for module in modules)))


@pytest.mark.parametrize(("noise", "names"), [(1e-5, []), (1e-2, ["the frozen parameter weight"])])
def test_frozen_parameters_may_differ_only_by_rounding(noise, names):
    table, change = torch.randn(2, 300, 40, generator=torch.Generator().manual_seed(0))
    assert compare(*map(nn.Embedding.from_pretrained, (table, table + noise * change))) == names
    assert compare(*map(nn.Embedding.from_pretrained, (table, table.flip(0)))) == ["the frozen parameter weight"]
    torch.testing.assert_close(project_values(table[:7], 0) + project_values(table[7:], 7), project_values(table, 0))


@pytest.mark.slow
def test_configuration_counts_but_not_its_path_its_wrappers_or_an_unused_head():
    transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")

    def build(alpha=8, **fields):
        torch.manual_seed(0)
        sizes = {"vocab_size": 8, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
        config = transformers.LlamaConfig(**sizes | {"num_attention_heads": 2} | fields)
        model = transformers.LlamaForSequenceClassification(config)
        model.score.weight.data += len(fields)
        return peft.get_peft_model(model, peft.LoraConfig(r=2, lora_alpha=alpha, task_type="SEQ_CLS"))

    wrapped = torch.compile(nn.DataParallel(build(name_or_path="/elsewhere", use_cache=False, new=1)), backend="eager")
    assert describe_module(wrapped) == describe_module(build())
    assert compare(wrapped, build()) == []
    assert compare(build(hidden_act="gelu"), build()) == ["the model's hidden_act"]
    assert compare(build(alpha=16), build()) == ["the default adapter's lora_alpha"]


def test_token_with_an_address_has_version_2_and_stays_out_of_messages():
    old = Token("0/2", bytes(32), "s" * 43)
    new = replace(old, address="https://[2001:db8::1]:443")
    assert [token.reveal()[:11] for token in (old, new)] == ["anabranch1.", "anabranch2."]
    assert [Token.parse(token.reveal(), "It") for token in (old, new)] == [old, new]
    assert old.secret not in str(UsageError(f"No file {new.reveal()}"))
    with pytest.raises(UsageError, match="newer release"):
        Token.parse(new.reveal().replace("anabranch2", "anabranch6"), "It")


def expect_refusal(client, message):
    with closing(client), pytest.raises(UsageError, match=message):
        wait_until(lambda: client.wait(None))


def test_site_is_refused_at_a_store_that_another_version_uses(tmp_path):
    PrefixStore("anabranch sites 1", store := FileStore(str(tmp_path / "old"))).set("protocol", "99")
    expect_refusal(StoreClient(Coordinator(store=store), "a#1#0"), "serves version 99 of the protocol")


@pytest.mark.slow
def test_site_is_refused_at_a_relay_of_another_version_or_without_https(tmp_path, monkeypatch):
    monkeypatch.setattr(hub, "PROTOCOL", 99)
    relay = RelayCoordinator(tmp_path)
    with closing(relay.server):
        expect_refusal(RelayClient(relay.make_relay("a"), "a#1#0"), "serves version 99 of the protocol")
        expect_refusal(StoreClient(Coordinator("127.0.0.1", relay.port), "a#1#0"), "Join it at https://")
