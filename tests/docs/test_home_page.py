"""docs/home.md: two sites train one model, and the plan begins with its answer."""

from running import Ran

PAGE = "docs/home.md"


def test_both_sites_end_with_the_model_that_is_sampled(ran: Ran) -> None:
    first, second = (ran.folder / "runs" / site for site in ("job-1", "job-1-site2"))
    assert (first / "model.safetensors").read_bytes() == (second / "model.safetensors").read_bytes()
    assert "It was" in ran.command_results("anabranch", "sample")[0].output


def test_plan_says_first_whether_the_other_site_helps(ran: Ran) -> None:
    output = ran.command_results("anabranch", "plan")[0].output
    assert output.startswith("The other site helps")
    assert len(output.splitlines()) <= 30
