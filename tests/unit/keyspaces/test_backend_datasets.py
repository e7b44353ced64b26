"""Rows that are incomplete, foreign or being described by another process are not taken for a keyspace."""

import msgspec
import pytest

from comity.keyspaces.backends.choice import Request, choose
from comity.keyspaces.backends.datasets import namesakes, survey
from comity.keyspaces.backends.descriptions import RETIRED, Description, advance, join_shared, raise_format
from comity.keyspaces.catalogue import Catalogue, KeyspaceError, Origin
from comity.protocols.engine.contract import ANY, DESCRIPTION, Claim, Rejected, Row, Space, place_of
from comity.simulator.runtime.external_backend import URL, SimulatedEngine

LOW, HIGH = (0, 8191), (8192, 16383)
LOW_KEY, HIGH_KEY = b"far:{b}", b"far:{a}"


def described(dataset, **fields):
    origin = Origin(dataset=dataset, batch=dataset)
    return Description(format=13, origin=origin, cluster="old", keyspace="far", database=0, **fields)


def backend_with(**spaces):
    """Each namespace has a description, or one key, or nothing."""
    backend = SimulatedEngine()
    for name, content in spaces.items():
        backend.fence(space := Space(name, 0))
        if isinstance(content, Description):
            backend.write(space, [Row(DESCRIPTION, msgspec.json.encode(content), ANY)])
        elif content:
            backend.write(space, [Row(place_of(content), b"", ANY)])
    return backend


@pytest.mark.parametrize(
    ("spaces", "ids", "error"),
    [
        ({"a": described("one", slots=LOW)}, "one", "lack a shard"),
        ({"a": described("one")}, "typo", "no rows with the ID 'typo'"),
        ({"a": described("one", slots=LOW), "b": described("two", slots=HIGH)}, "a b", "different keyspaces"),
        ({"a": described("one", state="later")}, "a", "cannot be read"),
        ({"a": b"near:1"}, "a", "do not begin with 'far:'"),
        *[({"a": LOW_KEY}, f"a:{slot}", "0 to 16383") for slot in ("x", "-1", "²", "16384", "9" * 5000)],
    ],
    ids=range(10),
)
def test_wrong_choice_is_refused_with_its_reason(spaces, ids, error):
    with pytest.raises(KeyspaceError, match=error):
        choose(survey(backend_with(**spaces)), Request("far", 0, ids.split()))


def test_empty_shard_and_rows_of_other_keyspaces_do_not_prevent_a_choice():
    backend = backend_with(a=None, b=LOW_KEY, c=b"near:{a}", d=described("one"))
    backend.write(Space("d", 0), [Row(place_of(HIGH_KEY), b"", ANY)])
    shards = choose(survey(backend), Request("far", 0, ["a", "b"])).shards
    assert {slots: shard.name for slots, shard in shards.items()} == {LOW: "b", HIGH: "a"}


def test_undescribed_rows_have_no_slots_and_are_namesakes_only_by_their_prefix():
    backend = backend_with(a=described("one", slots=LOW), b=LOW_KEY, c=b"near:1")
    advance(backend, Claim("b"), described("two", state=RETIRED))
    listed = [(each.to_json()["shards"][0]["slots"], each.is_shared) for each in survey(backend)]
    assert listed == [(LOW, False), (None, False), (None, False)]
    assert [each.id for each in namesakes(Catalogue(), "far", URL, backend)] == ["b"]
    assert not namesakes(Catalogue(), ":db1", URL, backend)


def test_process_neither_joins_nor_upgrades_undescribed_keys():
    backend = backend_with(a=LOW_KEY)
    with pytest.raises(Rejected, match="not created for sharing"):
        join_shared(backend, "a", "app", 0, 13)
    with pytest.raises(Rejected, match="lost their description"):
        raise_format(backend, "a", 14)
    assert DESCRIPTION not in backend.rows["a"]


def test_driver_that_cannot_list_its_namespaces_says_so(monkeypatch):
    monkeypatch.delattr(SimulatedEngine, "list_spaces")
    with pytest.raises(Rejected, match="cannot list or attach"):
        survey(SimulatedEngine())


class Overtaken:
    """A driver that lets `rival` run before its call with the number `moment`."""

    def __init__(self, backend, moment, rival):
        self.backend, self.calls_left, self.rival = backend, moment, rival

    def __getattr__(self, name):
        if self.calls_left == 0:
            self.rival()
        self.calls_left -= 1
        return getattr(self.backend, name)


@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize("moment", range(5))
def test_process_that_is_overtaken_at_its_start_adopts_the_format_of_the_other(moment, writes):
    backend = SimulatedEngine()

    def rival():
        join_shared(backend, "a", "app", 0, 13)
        if writes:
            backend.write(Space("a", 0), [Row(place_of(b"key"), b"", ANY)])

    assert join_shared(Overtaken(backend, moment, rival), "a", "app", 0, 14).format == 13
    assert survey(backend)[0].to_json()["format"] == 13


@pytest.mark.parametrize(("own", "other"), [(14, 15), (15, 14)])
@pytest.mark.parametrize("moment", range(2))
def test_higher_of_two_simultaneous_upgrades_stays(moment, own, other):
    backend = backend_with(a=described("one"))
    driver = Overtaken(backend, moment, lambda: raise_format(backend, "a", other))
    assert raise_format(driver, "a", own).format == survey(backend)[0].to_json()["format"] == 15
