"""docs/resuming.md: the commands run, and write HTML reports, and the documented limits match the code."""

from markdown_pages import read
from running import Ran

from anabranch.api.report.html import compress_plotly_js
from anabranch.api.report.layers import MAX_FIELDS
from anabranch.api.report.output import REPORTS_ENV_VAR
from anabranch.objectives.evaluation.classification import MAX_CLASSES, MAX_MISTAKES
from anabranch.training.report_assets import GIBBS_STEPS, MAX_LAYERS, MAX_MAPS, MAX_PIXELS, SHOWN_EXAMPLES

PAGE = "docs/resuming.md"


def test_documented_commands_write_html_reports_unless_disabled(ran: Ran) -> None:
    assert len(ran.command_results("anabranch", "report")) == 2
    for name in ("runs/first/report.html", "page.html"):
        assert (ran.folder / name).exists()
    (pageless,) = [item for item in ran.command_results("anabranch", "train") if "runs/second" in item.command]
    assert "report.html" not in pageless.output


def test_documented_report_limits_match_the_constants_in_the_code() -> None:
    page = read(PAGE) + read("docs/reference/run-directory.md")
    assert f"up to {MAX_CLASSES} classes" in page
    assert f"the {MAX_MISTAKES} misclassified test examples" in page
    assert f"the first {SHOWN_EXAMPLES} test examples" in page
    assert f"{GIBBS_STEPS} steps of Gibbs sampling" in page
    assert f"up to {MAX_FIELDS} units" in page
    assert f"the {MAX_MAPS} most active feature maps" in page
    assert f"at most {MAX_LAYERS} layers" in page
    assert f"more than {MAX_PIXELS} pixels a side" in page
    assert f"`{REPORTS_ENV_VAR}=none`" in page
    assert 1.8e6 < len(compress_plotly_js()) < 2.2e6  # "about 2 MB"
