"""The contract of an external backend driver. To test a new one: `ENGINE_UNDER_TEST=URL pytest THIS_FILE -k
given`.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from comity.protocols.engine.contract import (
    ABSENT,
    ANSWER_BYTES,
    ANY,
    Engine,
    EngineError,
    Fenced,
    Rejected,
    Row,
    Space,
    Unavailable,
)
from comity.server.external import connect
from comity.server.external.postgresql import PostgreSQL, durability_findings
from comity.simulator.runtime.external_backend import SimulatedEngine

GIVEN = os.environ.get("ENGINE_UNDER_TEST", "")


@pytest.fixture(params=["simulated", "etcd", "postgresql", *["given"] * bool(GIVEN)])
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    if request.param == "simulated":
        yield SimulatedEngine()
        return
    url = GIVEN if request.param == "given" else request.getfixturevalue("urls")[request.param]
    with closing(connect(url)) as connected:
        yield connected


@pytest.fixture
def space(engine: Engine) -> Space:
    made = Space(secrets.token_hex(10), 9)
    engine.fence(made)
    return made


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
        (
            {"standbys": "sync", "synchronous_standby_names": "a", "synchronous_commit": "local"},
            True,
            "asynchronous",
        ),
        ({"synchronous_commit": "off"}, True, "in a crash"),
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


@pytest.mark.parametrize(("state", "meaning"), [("40001", Unavailable), ("40003", EngineError)])
def test_postgresql_error_is_definite_only_if_sqlstate_says_so(
    urls: dict[str, str], state: str, meaning: type[EngineError]
) -> None:
    with closing(PostgreSQL(urls["postgresql"])) as engine, pytest.raises(EngineError) as raised:
        engine._run(f"DO $$ BEGIN RAISE SQLSTATE '{state}'; END $$")
    assert raised.type is meaning
