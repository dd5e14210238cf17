"""The markers by which `.ci/run` and `.ci/full` select tests, and the order in which the tests start.

pytest-split records the durations, and divides the selected tests into parts of equal time.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Iterator

import pytest
from sampling import sample_product

TIERS = {"fast", "slow", "processes", "docs", "browser", "papers", "cuda", "benchmark", "checks", "stored"}
TIER_OF_FOLDER = {"docs": "docs", "papers": "papers"}
TIER_OF_FIXTURE = {"finished": "papers", "warm_python": "processes", "ranks": "processes"}
# `.ci/run` has stages of its own for the first three, and leaves the others to `.ci/full`.
TIERS_OUTSIDE_SELECTION = {"fast", "checks", "stored", "cuda", "benchmark"}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--add-fixed", action="store_true", help="also run the fixed tests, which --splits leaves whole")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    path = config.rootpath / ".ci" / ".test_durations"
    durations = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
    for item in find_unsampled_cases(items):
        item.add_marker("full_only")
    for item in items:
        assign_tier(item)
        assign_stage(item, is_new=item.nodeid not in durations)
    collected = list(items)
    fixed = set()
    if config.getoption("add_fixed"):
        fixed = {item for item in items if item.get_closest_marker("fixed")}
        items[:] = [item for item in items if item not in fixed]
    yield  # `-m`, `-k` and pytest-split select here.
    if fixed:
        selected = fixed.union(items)
        items[:] = [item for item in collected if item in selected]
    start_long_files_first(items, durations)


def list_markers(item: pytest.Item) -> set[str]:
    return {marker.name for marker in item.iter_markers()}


def get_parameters(item: pytest.Item) -> dict[str, object]:
    return item.callspec.params if hasattr(item, "callspec") else {}


def assign_tier(item: pytest.Item) -> None:
    """Give a test without a tier marker the tier of its folder or fixtures. The default tier is `fast`."""
    if TIERS & list_markers(item):
        return
    fixtures = set(item.fixturenames) - get_parameters(item).keys()  # `ranks` is also a common name for a parameter.
    by_fixture = next((tier for name, tier in TIER_OF_FIXTURE.items() if name in fixtures), "fast")
    item.add_marker(TIER_OF_FOLDER.get(item.path.parent.name, by_fixture))


def assign_stage(item: pytest.Item, is_new: bool) -> None:
    """Mark a slower test as `fixed` if `.ci/run` always runs it, or as `rotating` if it takes turns with others."""
    markers = list_markers(item)
    if markers & TIERS_OUTSIDE_SELECTION:
        return
    if is_new:
        item.add_marker("fixed")
    elif "full_only" not in markers:
        item.add_marker("fixed" if "core" in markers else "rotating")


def find_unsampled_cases(items: list[pytest.Item]) -> Iterator[pytest.Item]:
    """Yield the cases that `sampled` tests leave to `.ci/full`."""
    groups = defaultdict(dict)
    for item in items:
        if marker := item.get_closest_marker("sampled"):
            # Parameters need not be hashable, but the cases of one test share the objects.
            values = {name: id(value) for name, value in get_parameters(item).items()}
            axes = list_sampled_axes(item, *marker.args, **marker.kwargs)
            combination = tuple(tuple(values.pop(name) for name in axis) for axis in axes)
            cases = groups[item.path, item.originalname, *values.values()]
            cases.setdefault(combination, []).append(item)
    for cases in groups.values():
        first = next(iter(cases.values()))[0]
        axes = [dict.fromkeys(axis) for axis in zip(*cases, strict=True)]
        sample = sample_product(first.name, *axes)
        for combination in cases.keys() - set(sample):
            yield from cases[combination]


def list_sampled_axes(item: pytest.Item, *, for_each: str | None = None) -> list[list[str]]:
    """Return the argument names of each `parametrize`, except for the one that has `for_each`."""
    declared = [marker.args[0] for marker in item.iter_markers("parametrize")]
    axes = [names.replace(",", " ").split() if isinstance(names, str) else list(names) for names in declared]
    if for_each is not None and not any(for_each in axis for axis in axes):
        raise pytest.UsageError(f"{item.nodeid} has no parameter {for_each!r}. Correct for_each in its marker.")
    return [axis for axis in axes if for_each not in axis]


def start_long_files_first(items: list[pytest.Item], durations: dict[str, float]) -> None:
    """Sort the files by their time. If a long one came last, the other worker would be idle."""
    seconds = Counter()
    for item in items:
        seconds[item.path] += durations.get(item.nodeid, 0)
    items.sort(key=lambda item: (-seconds[item.path], item.path))
