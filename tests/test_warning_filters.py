"""Temporary warnings filters do not outlive their blocks."""

import threading
import warnings

import pytest

from anabranch.utils.global_state import exclusive
from anabranch.utils.notices import notice


@pytest.mark.slow
def test_warning_is_not_lost_while_another_thread_ignores_warnings() -> None:
    thread = threading.Thread(target=notice, args=("Something is odd.",))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        with exclusive(warnings.catch_warnings()):
            warnings.simplefilter("ignore")
            thread.start()
            thread.join(0.05)
        thread.join()
    assert [str(warning.message) for warning in caught] == ["Something is odd."]
