"""Test of `Mirror`, which keeps a worker's copy of a shard in sync with the server through compressed updates."""

import pytest
import torch

from anabranch.comm.compression import make_codec
from anabranch.strategies.parameter_server.encoder import Mirror


@pytest.mark.parametrize("name", ["bf16", "int8", "topk:0.2"])
def test_compressed_fetches_converge_to_server_weights(name: str) -> None:
    codec, shard, received = make_codec(name), torch.linspace(-1, 1, 50), torch.empty(50)
    assert codec is not None
    server, worker = Mirror(codec), Mirror(codec)
    errors = []
    for step in range(8):
        if step == 1:
            shard = shard + torch.linspace(3, 1, 50)
        buffer = worker.get_receive_buffer(received)
        message = server.encode(shard)
        buffer.copy_(message)
        worker.decode(buffer, received)
        errors.append(float((received - shard).abs().max()))
    assert errors[0] == 0  # the first message is uncompressed
    assert len(message) < shard.nbytes / 1.9
    assert errors[-1] < errors[1] / 50
