"""What a worker knows of a shard is what its server believes that it knows."""

import pytest
import torch

from anabranch.comm.compression import make_codec
from anabranch.strategies.parameter_server.encoder import Mirror


@pytest.mark.parametrize("name", ["bf16", "int8", "topk:0.2"])
def test_the_worker_comes_near(name: str) -> None:
    way, shard, found = make_codec(name), torch.linspace(-1, 1, 50), torch.empty(50)
    assert way is not None
    server, worker = Mirror(way), Mirror(way)
    off = []
    for step in range(8):
        if step == 1:
            shard = shard + torch.linspace(3, 1, 50)
        room = worker.get_receive_buffer(found)
        message = server.encode(shard)
        room.copy_(message)
        worker.decode(room, found)
        off.append(float((found - shard).abs().max()))
    assert off[0] == 0  # all of it, at first
    assert len(message) < shard.nbytes / 1.9
    assert off[-1] < off[1] / 50
