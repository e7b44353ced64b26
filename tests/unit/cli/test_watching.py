"""`comity probe` detects consistency violations and saves the history for `comity check`."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, cast

import pytest

from comity.checkers import Status, analyse, open_history
from comity.ops.probe.keyspace import MAX_HISTORY_OPERATIONS, KeyspaceProbe
from comity.ops.probe.sessions import DefiniteFailureError, IndeterminateError, Session


class Store:
    """A fake single-copy store. The nodes in `stale` return the first value ever written to a key."""

    def __init__(self, stale: tuple[int, ...] = ()) -> None:
        self.values: dict[str, str] = {}
        self.first: dict[str, str] = {}
        self.stale = stale
        self.away: Exception | None = None
        self.flushes = 0

    def refuse(self) -> None:
        """Raise the error of an unreachable node."""
        raise IndeterminateError("no answer")

    def session(self, node: int) -> Session:
        store = self

        class Fake:
            def __init__(self) -> None:
                self.node, self.client = node, node

            def ask(self, *words: str) -> Any:
                if words[0] == "INFO":
                    return {"cmdstat_flushall": {"calls": store.flushes}, "evicted_keys": 0}
                if store.away is not None:
                    raise store.away
                if words[0] == "SET":
                    store.first.setdefault(words[1], words[2])
                    store.values[words[1]] = words[2]
                    return "OK"
                return (store.first if node in store.stale else store.values).get(words[1])

        return cast("Session", Fake())


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(4) as pool:
        yield pool


def test_stale_reads_are_detected_and_history_is_saved(pool: ThreadPoolExecutor, tmp_path: Path) -> None:
    store = Store(stale=(2,))
    watched = KeyspaceProbe("orders", "linearizable", tmp_path)
    sessions = [store.session(node) for node in (1, 2, 3)]
    for _ in range(10):
        watched.burst(sessions, pool)
        if not watched.check():
            break
    assert not watched.verdict.holds
    assert watched.history_path is not None
    assert watched.verdict.history == str(watched.history_path)
    reading = open_history(str(watched.history_path))
    analysis = analyse(reading.history, "register", models=["linearizable"])
    assert analysis.models["linearizable"] is Status.VIOLATION
    assert watched.stale_ms > 0


def test_correct_store_causes_no_false_alarm(pool: ThreadPoolExecutor, tmp_path: Path) -> None:
    store = Store()
    watched = KeyspaceProbe("default", "linearizable", tmp_path)
    sessions = [store.session(node) for node in (1, 2, 3)]
    operations = 0
    while operations <= 2 * MAX_HISTORY_OPERATIONS:
        operations += watched.burst(sessions, pool)
        assert watched.check()
    assert watched.verdict.holds
    assert watched.verdict.operations == operations
    assert not any(":" in key for key in store.values), "a key of `default` is in no other keyspace"
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("trouble", [DefiniteFailureError("no leader"), IndeterminateError("no answer")])
def test_unavailability_is_measured_but_is_no_violation(
    pool: ThreadPoolExecutor, tmp_path: Path, trouble: Exception
) -> None:
    store = Store()
    watched = KeyspaceProbe("orders", "linearizable", tmp_path)
    sessions = [store.session(node) for node in (1, 2, 3)]
    watched.burst(sessions, pool)
    store.away = trouble
    watched.burst(sessions, pool)
    assert watched.unavailable_s > 0
    store.away = None
    watched.burst(sessions, pool)
    assert watched.check()
    assert str(trouble) in watched.last_error
    away_s = watched.unavailable_s
    watched.burst(sessions, pool)
    assert watched.unavailable_s == away_s


def test_missing_keys_are_a_violation_unless_flushed(pool: ThreadPoolExecutor, tmp_path: Path) -> None:
    store = Store()
    watched = KeyspaceProbe("orders", "linearizable", tmp_path)
    sessions = [store.session(node) for node in (1, 2, 3)]
    for _ in range(10):
        watched.burst(sessions, pool)
        store.values.clear()
        store.flushes += 1
        assert watched.check()
    store.values.clear()
    lost = False
    for _ in range(20):
        watched.burst(sessions, pool)
        store.values.clear()
        lost = lost or not watched.check()
    assert lost, "keys that are gone although nobody has removed them are a broken promise"


def test_one_unreachable_node_is_no_outage(pool: ThreadPoolExecutor, tmp_path: Path) -> None:
    store = Store()
    watched = KeyspaceProbe("orders", "linearizable", tmp_path)
    sessions = [store.session(node) for node in (1, 2, 3)]
    sessions[0].execute = lambda *words: store.refuse()  # type: ignore[method-assign]
    for _ in range(30):
        watched.burst(sessions, pool)
        assert watched.check()
    assert watched.unavailable_s == 0


class Copies:
    """A fake store with one copy per node. A node receives other nodes' writes only by honouring a session
    token.
    """

    def __init__(self, *, heeds: bool) -> None:
        self.newest: dict[str, str] = {}
        self.held: dict[int, dict[str, str]] = {}
        self.heeds = heeds
        self.clients = 0

    def session(self, node: int) -> Session:
        copies, held = self, self.held.setdefault(node, {})

        class Fake:
            def __init__(self) -> None:
                copies.clients += 1
                self.node, self.client = node, copies.clients

            def another(self) -> Session:
                return copies.session(node)

            def close(self) -> None:
                """Do nothing: the fake has no connection."""

            def ask(self, *words: str) -> Any:
                if words[0] == "INFO":
                    return {}
                if words[0] == "COMITY.SESSION":
                    if len(words) > 1 and copies.heeds:
                        held.update(copies.newest)
                    return "what it has seen"
                if words[0] == "SET":
                    copies.newest[words[1]] = held[words[1]] = words[2]
                    return "OK"
                return held.get(words[1])

        return cast("Session", Fake())


@pytest.mark.parametrize("heeds", [True, False])
def test_probe_detects_whether_nodes_honour_session_tokens(
    pool: ThreadPoolExecutor, tmp_path: Path, heeds: bool
) -> None:
    copies = Copies(heeds=heeds)
    watched = KeyspaceProbe("carts", "session", tmp_path)
    sessions = [copies.session(node) for node in (1, 2, 3)]
    held = True
    for _ in range(10):
        watched.burst(sessions, pool)
        held = held and watched.check()
    assert held is heeds
