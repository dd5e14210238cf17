"""Means over the relay, in which the coordinator's own site averages all chunks."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from relay_fuzzing import Wires

from anabranch.comm.compression import BucketedMean, make_codec
from anabranch.comm.compression.streamed_mean import StreamedMean
from anabranch.comm.long_link import LinkMeter
from anabranch.sites.log.job import find_center, get_size, make_site_id
from anabranch.sites.transport.relay.link import RelayLink
from anabranch.sites.transport.relay.messages import parse_frame, parse_process
from anabranch.sites.transport.relay.streams import Streams
from anabranch.strategies.sync.choice import Choice, Conditions

LENGTH = 300_007


def average(link, x, way, codec):
    if way == "allreduce":
        link.allreduce(x, "mean")
    elif way == "buckets":
        BucketedMean(link, x, codec)(x)
    else:
        mean = StreamedMean(link, x, codec, is_pair=False)
        mean.run(1, lambda number: (x[mean.buckets[number]], torch.zeros_like(x[mean.buckets[number]])))
    return x


def run_sites(center, way, codec):
    """Return the means of four sites, and the updates that enter the link of site 1, which has the relay."""
    sites = [make_site_id(f"s{number}", "a", is_central=number == center) + "#0" for number in range(4)]
    has_frames = threading.Semaphore(0)
    streams = [Streams(Wires("g", sites, site), has_frames.release) for site in sites]
    inputs = torch.randn(4, LENGTH, generator=torch.Generator().manual_seed(0))
    sent = Counter()
    with ThreadPoolExecutor(4) as pool:
        links = [RelayLink(each, 1, 0.0, LinkMeter()) for each in streams]
        means = [pool.submit(average, link, x.clone(), way, codec) for link, x in zip(links, inputs, strict=True)]
        while has_frames.acquire(timeout=0.01) or not all(each.done() for each in means):
            for number, source in enumerate(streams):
                for frame in iter(source.take_frame, None):
                    sent[number] += len(frame)
                    streams[parse_frame(frame, 4).target].accept(frame)
    means = [each.result() for each in means]
    assert all(torch.equal(each, means[0]) for each in means)
    torch.testing.assert_close(means[0], inputs.mean(0), rtol=0, atol=0.05 if codec else 1e-6)
    return means[0], (sent.total() - sent[1]) / (codec.size(LENGTH, torch.float32) if codec else 4 * LENGTH)


@pytest.mark.parametrize(
    ("way", "compress"), [("allreduce", "none"), ("buckets", "int8"), ("stream", "none"), ("stream", "int8")]
)
def test_link_of_the_central_site_carries_one_update_for_each_other_site(way, compress):
    (central, few), (equal, many) = (run_sites(center, way, make_codec(compress)) for center in (1, None))
    assert (few, many) == pytest.approx((3, 4.5), rel=0.01)
    assert compress != "none" or torch.equal(central, equal)


def test_id_tells_the_center_and_auto_counts_its_bytes():
    host = make_site_id("h", "0a", 2, is_central=True)
    assert (parse_process(f"{host}#1"), get_size(host)) == ("h", 2)
    assert [find_center(sites) for sites in (["h#1", "b#2", host], ["b#2", host], ["h#1"] * 3)] == [2, None, None]
    conditions = [Conditions(1000, 8, 1.0, 0.0, 1.0, has_center=x) for x in (True, False)]
    assert [each.count_bytes(Choice(0, 1, 0, "none")) for each in conditions] == [7 * 4000, 1.75 * 4000]
