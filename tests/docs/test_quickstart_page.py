"""docs/quickstart.md: the script learns, and also runs on two processes."""

import re

from running import Ran
from shown_output import assert_shown, pair_outputs

PAGE = "docs/quickstart.md"


def test_page_shows_the_real_output(ran: Ran) -> None:
    ((shown, output),) = pair_outputs(PAGE, ran)
    assert_shown(shown, output, exact=False)


def test_script_learns_and_one_rank_reports_under_torchrun(ran: Ran) -> None:
    (simulated,), (real,) = ran.python_results(), ran.command_results("torchrun")
    assert simulated.names["trained"].test_error < 0.1
    assert len(re.findall(r"test error \d+\.\d%", real.output)) == 1
