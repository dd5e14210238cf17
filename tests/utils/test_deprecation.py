"""Renamed methods keep working under their deprecated names, also when a subclass overrides them."""

import pytest
import torch

from anabranch.errors import flag
from anabranch.models import DBN, RBM
from anabranch.strategies import NullJournal
from anabranch.strategies.runtime.monitor import get_hook
from anabranch.utils.notices import Notice, notice


def test_overriding_a_method_under_its_deprecated_name_still_takes_effect():
    class Doubling(DBN):
        def up_to(self, *arguments):
            return 2 * super().up_to(*arguments)

    dbn, x = Doubling([4, 3, 2]), torch.ones(5, 4)
    assert torch.equal(dbn.propagate_up(x, 1), 2 * DBN.propagate_up(dbn, x, 1))


def test_subclass_overriding_a_deprecated_method_can_call_super():
    class Shifted(RBM):
        def complete(self, x):
            return super().complete(x) + 1

    assert Shifted(4, 3).reduce_visible_input(torch.zeros(1, 4)).tolist() == [[1, 1, 1, 1]]


def test_deprecated_method_name_calls_the_subclass_override_of_the_renamed_method():
    class Shifted(RBM):
        def reduce_visible_input(self, x):
            return x + 1

    assert Shifted(4, 3).complete(torch.zeros(1, 4)).tolist() == [[1, 1, 1, 1]]


@pytest.mark.parametrize("base", [object, NullJournal])
@pytest.mark.parametrize("name", ["is_evaluating", "judges"])  # the second is deprecated
def test_monitor_hook_is_found_under_its_new_or_deprecated_name(base, name):
    monitor = type("Monitor", (base,), {name: lambda self: True})()
    assert get_hook(monitor, "is_evaluating")()


def test_warning_uses_the_current_option_name_not_its_alias():
    with pytest.warns(Notice, match="^Use --matmul tiled.$"):
        notice(f"Use {flag('products', 'tiled')}.")
