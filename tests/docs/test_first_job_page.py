"""docs/first-job.md: two sites train one model, and the plan begins with its answer."""

import pytest
from running import Ran

PAGE = "docs/first-job.md"


@pytest.mark.parametrize("job", ["job-1", "job-2"])
def test_both_sites_end_with_the_same_model(ran: Ran, job: str) -> None:
    first, second = (ran.folder / "runs" / site for site in (job, f"{job}-site2"))
    assert (first / "model.safetensors").read_bytes() == (second / "model.safetensors").read_bytes()


def test_sample_continues_the_prompt(ran: Ran) -> None:
    assert "It was" in ran.command_results("anabranch", "sample")[0].output


def test_plan_says_first_whether_the_other_site_helps(ran: Ran) -> None:
    output = ran.command_results("anabranch", "plan")[0].output
    assert output.startswith("The other site helps")
    assert len(output.splitlines()) <= 30
