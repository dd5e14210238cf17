"""The mean with lasting buffers has the bits of those that allocate theirs. The ranks are threads at a relay."""

import pytest
import torch
from site_threads import RelayCoordinator, start
from time_limits import scale_timeout

import anabranch
from anabranch.comm.compression import BucketedMean, make_codec
from anabranch.comm.compression.chunks import BLOCK
from anabranch.comm.compression.pair_mean import make_prompt_mean
from anabranch.comm.compression.streamed_mean import StreamedMean, split_into_buckets
from anabranch.sites import REGULAR, Arrival, Proposal


@pytest.mark.parametrize("is_pair", [True, False])
@pytest.mark.parametrize("length", [1, 70_001, BLOCK, 17 * BLOCK + 5, 40_000_000, 7 * 10**9 + 3])
def test_few_buckets_cover_the_tensor_from_its_end(length, is_pair):
    buckets = split_into_buckets(length, is_pair=is_pair)
    assert [length, *(each.start for each in buckets)] == [*(each.stop for each in buckets), 0]
    assert len(buckets) <= 66


def compare_means(link, compress, length, is_pair):
    codec, generator = make_codec(compress), torch.Generator().manual_seed(link.rank)
    streamed = StreamedMean(link, torch.empty(length), codec, is_pair=is_pair)
    reference = (make_prompt_mean if is_pair else BucketedMean)(link, streamed.values, codec)
    for weight in (1, 0.3 + link.rank):
        x = torch.randn(length, generator=generator)
        streamed.run(weight, lambda n, x=x: (x[streamed.buckets[n]], reference.error[streamed.buckets[n]]))
        x.mul_(weight)
        reference(x) if codec else link.allreduce(x, "mean")
        assert torch.equal(streamed.values, x)
        assert torch.equal(streamed.residual, reference.error)


@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "is_pair"), [(2, True), (2, False), (3, False)])
def test_streamed_mean_has_the_bits_of_the_bucketed_one(ranks, is_pair, tmp_path):
    def compare_all(route):
        for compress in ("none", "bf16", "int8", "fp4", "topk:0.1"):
            for length in (2, BLOCK + 70_001, *[17 * BLOCK + 5] * (compress == "int8")):
                compare_means(route.link, compress, length, is_pair)
        return route.link.size

    def run(name):
        model = torch.nn.Linear(1, 1)
        options = {"join": relay.address, "start_sites": ranks, **relay.invite(name)}
        with anabranch.spread(model, torch.optim.SGD(model.parameters()), "allreduce", **options) as replica:
            membership = replica._elastic_group.membership
            proposal = Proposal(Arrival(0, REGULAR, 1), 0, [0.0], lambda mesh, _: mesh.map(compare_all))
            return membership.finish_round(membership.start_round(proposal))[0]

    relay = RelayCoordinator(tmp_path)
    sites = [start(run, str(rank)) for rank in range(ranks)]
    assert [each.result(scale_timeout(60)) for each in sites] == [[ranks]] * ranks
    relay.stop()
