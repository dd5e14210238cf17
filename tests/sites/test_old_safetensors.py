"""The notice of a site whose checkpoints could silence its heartbeat."""

import warnings
from dataclasses import replace
from importlib import metadata

import pytest
import torch
from site_threads import RelayCoordinator

import anabranch


@pytest.mark.slow
@pytest.mark.parametrize(("version", "width", "count"), [("0.4.5", 100, 1), ("0.4.5", 2, 0), ("0.8.0", 100, 0)])
def test_site_warns_of_large_checkpoints_before_its_first_step(version, width, count, tmp_path, monkeypatch) -> None:
    installed = metadata.version
    monkeypatch.setattr(metadata, "version", lambda name: version if name == "safetensors" else installed(name))
    monkeypatch.setattr("anabranch.utils.tensorfile._SLOW_DISK_BYTES_PER_SECOND", 1000)
    relay = RelayCoordinator(tmp_path)
    token = tmp_path / "east.token"
    token.write_text(replace(relay.keys.invite("east"), address=relay.address).reveal())
    model = torch.nn.Linear(width, width)
    optimizer = torch.optim.AdamW(model.parameters())
    try:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            with anabranch.spread(model, optimizer, token_file=str(token)):
                messages = [str(each.message) for each in caught if "safetensors" in str(each.message)]
    finally:
        relay.stop()
    assert len(messages) == count
    assert all('pip install "safetensors>=0.8"' in each and "HEARTBEAT_SECONDS" in each for each in messages)
