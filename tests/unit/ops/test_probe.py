"""`comity probe` detects consistency violations and saves the history for `comity check`."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from comity.checkers import Status, analyse, open_history
from comity.checkers.inputs import JsonLinesWriter
from comity.ops.probe.keyspace import KEYS_PER_HISTORY, MAX_HISTORY_OPERATIONS, KeyspaceProbe
from comity.ops.probe.sessions import DefiniteFailureError, IndeterminateError, Session
from comity.store.state.probe_keys import is_probe_key


class Store:
    """A fake single-copy store. The nodes in `stale` return the first value ever written to a key."""

    def __init__(self, stale: tuple[int, ...] = ()) -> None:
        self.values: dict[str, str] = {}
        self.first: dict[str, str] = {}
        self.stale = stale
        self.error: Exception | None = None
        self.flushes = 0

    def raise_unreachable(self) -> None:
        """Raise the error of an unreachable node."""
        raise IndeterminateError("no answer")

    def session(self, node: int) -> Session:
        store = self

        class Fake:
            def __init__(self) -> None:
                self.node, self.client = node, node

            def execute(self, *words: str) -> Any:
                if words[0] == "INFO":
                    return {"flush_events": store.flushes}
                if store.error is not None:
                    raise store.error
                if words[0] == "DEL":
                    return int(store.values.pop(words[1], None) is not None)
                if words[0] == "SET":
                    store.first.setdefault(words[1], words[2])
                    store.values[words[1]] = words[2]
                    return "OK"
                return (store.first if node in store.stale else store.values).get(words[1])

        return cast("Session", Fake())


@pytest.fixture(autouse=True)
def _seeded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the probe's seed, which is the time."""
    monkeypatch.setattr("comity.ops.probe.keyspace.random", SimpleNamespace(Random=lambda _: Random(1)))


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(4) as pool:
        yield pool


@pytest.mark.slow
def test_stale_reads_are_detected_and_history_is_saved(pool: ThreadPoolExecutor, tmp_path: Path) -> None:
    store = Store(stale=(2,))
    probe = KeyspaceProbe("orders", "linearizable", tmp_path)
    sessions = [store.session(node) for node in (1, 2, 3)]
    for _ in range(10):
        probe.burst(sessions, pool)
        if not probe.check():
            break
    assert not probe.verdict.holds
    assert probe.history_path is not None
    assert probe.verdict.history == str(probe.history_path)
    reading = open_history(str(probe.history_path))
    analysis = analyse(reading.history, "register", models=["linearizable"])
    assert analysis.models["linearizable"] is Status.VIOLATION
    assert probe.max_staleness_ms > 0


@pytest.mark.slow
def test_interrupted_probe_leaves_no_partial_history(pool, tmp_path, monkeypatch) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    store, probe = Store(stale=(2,)), KeyspaceProbe("orders", "linearizable", tmp_path)
    probe.burst([store.session(node) for node in (1, 2, 3)], pool)
    monkeypatch.setattr(JsonLinesWriter, "write", interrupt)
    with pytest.raises(KeyboardInterrupt):
        probe.check()
    assert not list(tmp_path.iterdir())
    assert not probe.verdict.holds


@pytest.mark.slow
def test_correct_store_causes_no_false_alarm(pool: ThreadPoolExecutor, tmp_path: Path) -> None:
    store = Store()
    probe = KeyspaceProbe("default", "linearizable", tmp_path)
    sessions = [store.session(node) for node in (1, 2, 3)]
    operations = 0
    while operations <= 3 * MAX_HISTORY_OPERATIONS:
        operations += probe.burst(sessions, pool)
        assert probe.check()
    assert probe.verdict.holds
    assert probe.verdict.operations == operations
    assert all(is_probe_key(key.encode()) for key in store.values)
    assert len(store.values) <= 2 * KEYS_PER_HISTORY < len(store.first), "old keys are deleted"
    assert not any(":" in key for key in store.values), "probe keys of `default` have no keyspace prefix"
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize("error", [DefiniteFailureError("no leader"), IndeterminateError("no answer")])
def test_unavailability_is_measured_but_is_no_violation(
    pool: ThreadPoolExecutor, tmp_path: Path, error: Exception
) -> None:
    store = Store()
    probe = KeyspaceProbe("orders", "linearizable", tmp_path)
    sessions = [store.session(node) for node in (1, 2, 3)]
    probe.burst(sessions, pool)
    store.error = error
    probe.burst(sessions, pool)
    assert probe.unavailable_s > 0
    store.error = None
    probe.burst(sessions, pool)
    assert probe.check()
    assert str(error) in probe.last_error
    unavailable_s = probe.unavailable_s
    probe.burst(sessions, pool)
    assert probe.unavailable_s == unavailable_s


@pytest.mark.slow
def test_missing_keys_are_a_violation_unless_flushed(pool: ThreadPoolExecutor, tmp_path: Path) -> None:
    store = Store()
    probe = KeyspaceProbe("orders", "linearizable", tmp_path)
    sessions = [store.session(node) for node in (1, 2, 3)]
    for _ in range(10):
        probe.burst(sessions, pool)
        store.values.clear()
        store.flushes += 1
        assert probe.check()
    store.values.clear()
    lost = False
    for _ in range(20):
        probe.burst(sessions, pool)
        store.values.clear()
        lost = lost or not probe.check()
    assert lost, "keys that vanish without a flush are a violation"


@pytest.mark.slow
def test_one_unreachable_node_is_no_outage(pool: ThreadPoolExecutor, tmp_path: Path) -> None:
    store = Store()
    probe = KeyspaceProbe("orders", "linearizable", tmp_path)
    sessions = [store.session(node) for node in (1, 2, 3)]
    sessions[0].execute = lambda *words: store.raise_unreachable()  # type: ignore[method-assign]
    for _ in range(30):
        probe.burst(sessions, pool)
        assert probe.check()
    assert probe.unavailable_s == 0


class ReplicatedStore:
    """A fake store with one copy per node. A node receives other nodes' writes only by honouring a session
    token.
    """

    def __init__(self, *, honours_tokens: bool) -> None:
        self.newest: dict[str, str] = {}
        self.held: dict[int, dict[str, str]] = {}
        self.honours_tokens = honours_tokens
        self.clients = 0

    def session(self, node: int) -> Session:
        copies, held = self, self.held.setdefault(node, {})

        class Fake:
            def __init__(self) -> None:
                copies.clients += 1
                self.node, self.client = node, copies.clients

            def clone(self) -> Session:
                return copies.session(node)

            def close(self) -> None:
                """Do nothing: the fake has no connection."""

            def execute(self, *words: str) -> Any:
                if words[0] == "INFO":
                    return {"flush_events": 0}
                if words[0] == "COMITY.SESSION":
                    if len(words) > 1 and copies.honours_tokens:
                        held.update(copies.newest)
                    return "what it has seen"
                if words[0] == "SET":
                    copies.newest[words[1]] = held[words[1]] = words[2]
                    return "OK"
                return held.get(words[1])

        return cast("Session", Fake())


@pytest.mark.slow
@pytest.mark.parametrize("honours_tokens", [True, False])
def test_probe_detects_whether_nodes_honour_session_tokens(
    pool: ThreadPoolExecutor, tmp_path: Path, honours_tokens: bool
) -> None:
    copies = ReplicatedStore(honours_tokens=honours_tokens)
    probe = KeyspaceProbe("carts", "session", tmp_path)
    sessions = [copies.session(node) for node in (1, 2, 3)]
    held = True
    for _ in range(10):
        probe.burst(sessions, pool)
        held = held and probe.check()
    assert held is honours_tokens
