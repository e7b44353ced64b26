"""The contract of an external backend driver. To test a new one: `ENGINE_UNDER_TEST=URL pytest THIS_FILE -k
given`.
"""

import os
import random
import secrets
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import cast

import pytest

from comity.protocols.engine.contract import (
    ABSENT,
    ANSWER_BYTES,
    ANY,
    ERASED,
    FIRST_GENERATION,
    Claim,
    Commit,
    Engine,
    Fenced,
    Range,
    Rejected,
    Row,
    Space,
    TakenOver,
    TooLarge,
    TransactionalEngine,
    is_attachable,
)
from comity.server.external import connect
from comity.server.external.postgresql import durability_findings
from comity.simulator.runtime.external_backend import SimulatedEngine

GIVEN = os.environ.get("ENGINE_UNDER_TEST", "")


@pytest.fixture(params=["simulated", "etcd", "postgresql", "pgbouncer", *["given"] * bool(GIVEN)])
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    if request.param == "simulated":
        yield SimulatedEngine()
        return
    if request.param == "pgbouncer":
        url = request.getfixturevalue("pooled_url")
    else:
        url = GIVEN if request.param == "given" else request.getfixturevalue("urls")[request.param]
    with closing(connect(url)) as connected:
        yield connected


@pytest.fixture
def space(engine: Engine) -> Space:
    made = Space(secrets.token_hex(10), 9)
    engine.fence(made)
    return made


@pytest.fixture
def transactional(engine: Engine) -> TransactionalEngine:
    if not engine.abilities.transaction_rows:
        pytest.skip("the given driver has no transactions")
    return cast(TransactionalEngine, engine)


def everything(engine: Engine, space: Space) -> list[Row]:
    found: list[Row] = []
    while rows := engine.scan(space, found[-1].place + b"\0" if found else b"k", b"l", 50):
        assert sum(len(row.value or b"") for row in rows[:-1]) <= ANSWER_BYTES
        found += rows
    return found


def test_write_applies_only_at_expected_version(engine: Engine, space: Space) -> None:
    assert engine.write(space, [Row(b"k1", b"", ABSENT)]) == [True]
    first, absent = engine.read(space, [b"k1", b"k0"])
    assert (first.value, absent) == (b"", Row(b"k0", None, ABSENT))
    assert engine.write(space, [Row(b"k1", b"again", ABSENT)]) == [False]
    assert engine.write(space, [Row(b"k1", b"", ANY)]) == [True]
    assert engine.write(space, [first._replace(value=b"late")]) == [False]
    assert engine.write(space, [first._replace(value=None)]) == [False]
    (second,) = engine.read(space, [b"k1"])
    assert engine.write(space, [second._replace(value=None)]) == [True]
    assert engine.write(space, [second]) == [False]
    assert everything(engine, space) == []


def test_higher_fence_blocks_older_access_and_is_never_lowered(engine: Engine, space: Space) -> None:
    newer = Space(space.name, 10)
    engine.fence(newer)
    engine.fence(space)
    for target, error in ((space, Fenced), (Space("never", 9), Rejected)):
        with pytest.raises(error):
            engine.write(target, [Row(b"k1", b"late", ANY)])
        with pytest.raises(error):
            engine.read(target, [b"k1"])
        with pytest.raises(error):
            everything(engine, target)
    assert everything(engine, newer) == []


def test_spaces_are_listed_until_their_last_owner_retires_them(engine, space):
    if not is_attachable(engine):
        pytest.skip("the given driver cannot attach")
    neighbours = {space.name + suffix: 3 for suffix in (".1", "0", "a")}
    for name in neighbours:
        engine.fence(Space(name, 3))
    rows, step = [Row(b"k%d" % at, b"", ANY) for at in range(300)], engine.abilities.keys_at_once
    for at in range(0, len(rows), step):
        engine.write(space, rows[at : at + step])
    previous, owner = Claim(space.name), Claim(space.name, FIRST_GENERATION)
    engine.guard_fences()
    engine.fence(owner.at(0))
    with pytest.raises(TakenOver):
        engine.write(previous.latest, rows[:1])
    assert not engine.retire(previous.latest)
    assert engine.list_spaces().items() >= {*neighbours.items(), owner.at(0)}
    assert engine.retire(owner.latest)
    assert engine.retire(owner.latest)
    assert space.name not in engine.list_spaces()


@pytest.mark.parametrize("engine", ["postgresql"], indirect=True)
def test_earlier_release_can_erase_only_spaces_that_were_not_attached(engine, space):
    attached = Claim(secrets.token_hex(10), FIRST_GENERATION).at(0)
    engine.guard_fences()
    engine.fence(attached)
    with pytest.raises(Rejected, match="has attached"):
        engine.fence(attached._replace(epoch=ERASED))
    engine.fence(space._replace(epoch=ERASED))
    assert engine.list_spaces().keys() & {attached.name, space.name} == {attached.name}


def test_concurrent_updates_are_not_lost_and_stop_at_fence(engine: Engine, space: Space) -> None:
    if isinstance(engine, SimulatedEngine):
        pytest.skip("a simulation has one thread")
    newer = Space(space.name, 10)

    def append(most: int) -> int:
        done = 0
        with suppress(Fenced):
            while done < most:
                (row,) = engine.read(space, [b"k"])
                done += engine.write(space, [row._replace(value=(row.value or b"") + b"x")])[0]
        return done

    with ThreadPoolExecutor(3) as pool:
        others = pool.map(append, [500] * 3)
        own = append(10)
        engine.fence(newer)
        assert len(engine.read(newer, [b"k"])[0].value or b"") == own + sum(others)


def test_declared_limits_are_accepted_and_responses_are_bounded(engine: Engine, space: Space) -> None:
    can = engine.abilities
    many = [Row(b"k%b" % number.to_bytes(2, "little"), b"v", ABSENT) for number in range(can.keys_at_once)]
    assert all(engine.write(space, many))
    count = min(6, 2 + ANSWER_BYTES // can.value_bytes)
    large = [Row(b"k" + os.urandom(8 + can.key_bytes), b"v" * can.value_bytes, ANY) for _ in range(count)]
    assert all(engine.write(space, [row]) == [True] for row in large)
    assert 0 < len(engine.read(space, [row.place for row in large])) < count
    assert [row[:2] for row in everything(engine, space)] == sorted(row[:2] for row in many + large)
    while not engine.erase(space.name):
        pass
    assert everything(engine, space) == []


def test_write_reports_each_row_and_writes_no_stale_one(engine: Engine, space: Space) -> None:
    engine.write(space, [Row(b"k1", b"old", ANY)])
    stale, fresh = engine.write(space, [Row(b"k1", b"new", ABSENT), Row(b"k2", b"new", ABSENT)])
    assert not stale
    assert [row.value for row in everything(engine, space)] == [b"old", *[b"new"] * fresh]


def test_random_commits_match_a_model(transactional: TransactionalEngine, space: Space) -> None:
    rng, engine = random.Random(1), transactional
    places = [b"k", b"k\0", b"k\0\0", b"k1", b"k1\0", b"k1\xff", b"k2", b"k\xff"]
    model: dict[bytes, bytes] = {}
    history: list[dict[bytes, int]] = []
    outcomes = set()

    def some_ranges() -> list[Range]:
        return [Range(*sorted(rng.sample([*places, b"l"], 2))) for _ in range(rng.choice([0, 0, 1, 2]))]

    def inside(ranges: list[Range]) -> set[bytes]:
        return {place for place in places for start, end in ranges if start <= place < end}

    for step in range(120):
        rows = engine.snapshot(space, [], [Range(b"k", b"l")])
        assert {row.place: row.value for row in rows} == model
        history.append(now := {row.place: row.version for row in rows})
        named, complete, cleared = rng.sample(places, rng.randrange(3)), some_ranges(), some_ranges()[1:]
        wanted = inside(complete) | {*named}
        assert {*engine.snapshot(space, named, complete)} == {row for row in rows if row.place in wanted}

        seen = rng.choice(history[-3:])
        listed = [*named, *(place for place in seen if place in wanted and rng.random() < 0.9)]
        versions = {place: seen.get(place, ABSENT) for place in listed}
        written = [place for place in rng.sample(places, rng.randrange(4)) if place not in inside(cleared)]
        changes = [Row(place, rng.choice([None, b"", b"%d" % step]), 7) for place in written]
        stale = {place for place, version in versions.items() if now.get(place, ABSENT) != version}
        unexpected = {place for place in now if not versions.get(place)}
        stale |= {each.start for each in complete if inside([each]) & unexpected}

        reported = engine.commit(space, Commit(versions, complete, cleared, changes))
        assert bool(reported) == bool(stale)
        assert {*reported} <= stale
        outcomes.add((bool(stale), bool(complete)))
        if not stale:
            after = model | dict.fromkeys(inside(cleared)) | {row.place: row.value for row in changes}
            model = {place: value for place, value in after.items() if value is not None}
    assert len(outcomes) == 4


def test_transactions_stop_at_the_fence(transactional: TransactionalEngine, space: Space) -> None:
    newer = Space(space.name, 10)
    transactional.fence(newer)
    for target, error in ((space, Fenced), (Space("never", 9), Rejected)):
        with pytest.raises(error):
            transactional.snapshot(target, [], [])
        for rows in ([], [Row(b"k1", b"late", ANY)]):
            with pytest.raises(error):
                transactional.commit(target, Commit({}, [], [], rows))
    assert everything(transactional, newer) == []


@pytest.mark.parametrize("condition", ["version", "absent row", "range"])
def test_write_skew_is_impossible(transactional: TransactionalEngine, space: Space, condition: str) -> None:
    if isinstance(transactional, SimulatedEngine):
        pytest.skip("a simulation has one thread")
    engine, together = transactional, threading.Barrier(2, timeout=30)

    def compete(side: int) -> list[bool]:
        """In each round, write one row on condition that the other side has not written its own."""
        won = []
        for turn in range(15):
            own, other = b"k%c%d" % (turn, side), b"k%c%d" % (turn, 1 - side)
            if condition == "version":
                engine.write(space, [Row(other, b"before", ANY)])
            versions = {other: engine.read(space, [other])[0].version}
            ranges = [Range(other, other + b"\xff")] if condition == "range" else []
            commit = Commit({} if ranges else versions, ranges, [], [Row(own, b"after", ANY)])
            together.wait()
            won.append(not engine.commit(space, commit))
        return won

    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(compete, [0, 1])
    assert first == [not won for won in second]


def test_snapshot_never_shows_part_of_a_commit(transactional: TransactionalEngine, space: Space) -> None:
    if isinstance(transactional, SimulatedEngine):
        pytest.skip("a simulation has one thread")

    def write() -> None:
        for turn in range(30):
            rows = [Row(place, b"%d" % turn, ANY) for place in (b"k1", b"k2", b"k3")]
            assert transactional.commit(space, Commit({}, [], [], rows)) == []

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        while not writing.done():
            values = [row.value for row in transactional.snapshot(space, [b"k1"], [Range(b"k2", b"k4")])]
            assert values == values[:1] * 3
        writing.result()


@pytest.mark.parametrize("most_bytes", [2 << 20, pytest.param(1 << 40, marks=pytest.mark.soak)])
def test_declared_transaction_limits_are_accepted(
    transactional: TransactionalEngine, space: Space, most_bytes: int
) -> None:
    can, rng = transactional.abilities, random.Random(1)
    size = min(can.transaction_bytes, most_bytes)
    count = min(can.transaction_rows, most_bytes // 1000)
    key_bytes = min(can.key_bytes, size // count // 3)
    places = [b"k" + rng.randbytes(key_bytes - 1) for _ in range(count)]
    rows = [
        Row(place, rng.randbytes(min(can.value_bytes, size // count - 2 * key_bytes)), ANY)
        for place in places
    ]
    commit = Commit(dict.fromkeys(places, ABSENT), [], [], rows)
    assert transactional.commit(space, commit) == []
    assert transactional.commit(space, commit)
    found = transactional.snapshot(space, places, [])
    assert {row[:2] for row in found} == {row[:2] for row in rows}
    deletions = [Row(place, None, ANY) for place in places]
    assert (
        transactional.commit(space, Commit({row.place: row.version for row in found}, [], [], deletions))
        == []
    )
    assert everything(transactional, space) == []


def test_largest_value_is_committed_and_oversized_snapshot_names_the_limit(
    transactional: TransactionalEngine, space: Space
) -> None:
    can = transactional.abilities
    row = Row(b"k" * (9 + can.key_bytes), b"v" * can.value_bytes, ANY)
    assert transactional.commit(space, Commit({row.place: ABSENT}, [], [], [row])) == []
    assert transactional.snapshot(space, [row.place], [])[0].value == row.value
    if not (GIVEN or isinstance(transactional, SimulatedEngine)):  # The built-in drivers count repeated rows.
        with pytest.raises(TooLarge, match=r"limit .* is \d+ bytes"):
            transactional.snapshot(space, [row.place] * (5 + 2 * can.collection_bytes // can.value_bytes), [])


def test_backend_without_required_capabilities_is_rejected() -> None:
    with pytest.raises(Rejected, match="does not support compare-and-set and two-key transactions"):
        SimulatedEngine.abilities._replace(compare_and_set=False, keys_at_once=1).check()


@pytest.mark.parametrize(
    ("changed", "loses", "words"),
    [
        ({}, False, "all data if the disk is lost"),
        ({"standbys": "async"}, True, "asynchronous standby"),
        ({"standbys": "sync", "synchronous_standby_names": "a"}, False, "no acknowledged writes"),
        ({"standbys": "sync async", "synchronous_standby_names": "a"}, True, "has not confirmed them"),
        ({"fsync": "off"}, True, "power"),
    ],
)
def test_postgresql_settings_map_to_data_loss_description(
    changed: dict[str, str], loses: bool, words: str
) -> None:
    usual = dict.fromkeys(("fsync", "full_page_writes", "synchronous_commit"), "on")
    found = durability_findings(
        {**usual, "server_version": "15", "synchronous_standby_names": "", "standbys": "", **changed}
    )
    assert found.loses == loses
    assert words in found.loss
