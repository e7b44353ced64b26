"""A pytest plugin for the markers `ci_cases` and `soak_combinations`, which move cases to `make soak`."""

from collections import Counter

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    """This sees all cases of one test, whichever of them are selected."""
    made = yield
    if isinstance(made, list) and made:
        for item in _left_out(made):
            item.add_marker(pytest.mark.soak)
    return made


def _left_out(items):
    first = items[0]
    marker = first.get_closest_marker("ci_cases") or first.get_closest_marker("soak_combinations")
    if marker is None:
        return []
    by_id = {item.callspec.id: item for item in items}
    assert set(marker.args) <= set(by_id), f"not all of {marker.args} are cases of {first.originalname}"
    kept = [by_id[each] for each in marker.args]
    if marker.name == "soak_combinations":
        kept = _with_every_value(kept, [item for item in items if not item.get_closest_marker("soak")])
    assert kept, "CI must keep a case"
    return [item for item in items if item not in kept]


def _with_every_value(kept, items):
    """Add cases to `kept` until it has each value of each parameter, and all about equally often."""
    kept, values = list(kept), {item: _values(item) for item in items}
    uses = Counter(value for item in kept for value in _values(item))

    def novelty(item):
        counts = [uses[value] for value in values[item]]
        return counts.count(0), -sum(counts)

    while values[best := max(items, key=novelty)] - uses.keys():
        kept.append(best)
        uses.update(values[best])
    return kept


def _values(item):
    """Return a key for the row that a case takes from each `parametrize`, and for each other parameter."""
    params = item.callspec.params
    lists = [marker.args[0] for marker in item.iter_markers("parametrize")]
    rows = [tuple(map(str.strip, names.split(",") if isinstance(names, str) else names)) for names in lists]
    rows += [(name,) for name in set(params).difference(*rows)]
    return {(row, *(id(params[name]) for name in row)) for row in rows}
