"""A job begins only with a proof, and neither rounding nor a harmless variable raises an alarm."""

from dataclasses import replace

import pytest
from launched import HERE, PYTHON

from anabranch.hosted.fingerprint import Fingerprint, compare_fingerprints
from anabranch.launcher.check import run_check
from anabranch.launcher.verdict import describe_result, may_begin

pytestmark = pytest.mark.processes


def rarely(*values):
    return pytest.param(*values, marks=pytest.mark.full_only)


@pytest.fixture
def check(tmp_path):
    def run(habits, **settings):
        words = [PYTHON, str(HERE / "proof_loops.py"), *habits.split()]
        options = {"environment": {"OMP_NUM_THREADS": "1"}, "folder": tmp_path, "settings": settings}
        return run_check(words, times_steps=False, allows_other_steps=False, **options)

    return run


@pytest.mark.parametrize(
    ("habits", "remedy"),
    [
        ("sums accuracy validates", '`logging.getLogger().warning("accuracy %.2f", correct / len(data))`'),
        rarely("sums last", 'print(f"loss {meter.loss / len(data):.3f}")`, would print a wrong number'),
        ("buffer", "own part: 1.center. Pass their module to spread in averages"),
        rarely("norm", "batch norm needs at least 16"),
        rarely("other", "Another optimizer (SGD)"),
        rarely("short", "too few steps"),
        rarely("deep wrong", "differs"),
    ],
)
def test_job_without_a_proof_does_not_begin(habits, remedy, check):
    report = check(habits)
    assert not may_begin(report)
    assert remedy in " ".join(describe_result(report, "exact"))


@pytest.mark.parametrize(
    ("habits", "strategy"),
    [("sums accuracy fixed", None), rarely("buffer averaged norm frozen", None), rarely("buffer norm", "auto")],
)
def test_remedy_lets_it_begin(habits, strategy, check):
    report = check(habits, strategy=strategy)
    assert may_begin(report), report
    assert report.has_batch_norm == (strategy == "auto")
    assert list(report.site_buffers) == ["1.center"] * ("buffer" in habits)


def test_rounding_of_a_deep_network_is_measured_in_the_check_and_in_the_fingerprint(check):
    report = check("deep")
    assert (report.verdict, report.difference > 0.1, report.has_noise) == ("same", True, False), report
    host = Fingerprint.parse(report.fingerprint)
    assert host.rounding > 0.03
    coarse = replace(host, gradient=host.gradient[::-1], rounding=0.4)
    assert not compare_fingerprints(host, coarse).differences
    halved = [x / 2 for x in host.gradient]
    for changes in ({"rounding": 0.2}, {"gradient": halved}, {"loss": 1.2 * host.loss}):
        assert compare_fingerprints(host, replace(coarse, **changes)).differences
