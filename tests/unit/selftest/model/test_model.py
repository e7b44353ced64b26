"""The search accepts the histories that one server can produce, and rejects the others."""

import pytest

from comity.formats import resp
from comity_selftest.model import allowed, search
from comity_selftest.model.data import Stored
from comity_selftest.model.history import ConnectionHistory, Exchange, RoundHistory
from comity_selftest.model.search import Undecided, find_fault
from comity_selftest.model.server import Model, Request, Rules

OK, QUEUED, NULL = resp.OK, b"+QUEUED\r\n", b"$-1\r\n"
UNKNOWN, REFUSED = b"-INDETERMINATE no answer\r\n", b"-CLUSTERDOWN no quorum\r\n"
ONE, TWO = resp.integer(1), resp.integer(2)

Sent = tuple[str, bytes | None, int, int]
"""A command, its reply, and the times of both."""


def fits(clients: list[list[Sent]], after: dict[str, str], *causes: str, **patience: int) -> bool:
    connections = [
        ConnectionHistory(
            number,
            1,
            [Exchange(text.encode().split(), start, reply, end) for text, reply, start, end in sent],
        )
        for number, sent in enumerate(clients)
    ]
    data = {(0, key.encode()): Stored(value.encode()) for key, value in after.items()}
    rules = Rules(1000, 1100, {}, False, {}, frozenset(causes))
    history = RoundHistory(
        0, connections, {}, data, rules, lambda key: key if allowed.SHARDS in causes else 0
    )
    history.patience = allowed.Patience(**patience)
    return find_fault(Model(), history) is None


def test_concurrent_writes_fit_in_either_order_but_consecutive_ones_in_one() -> None:
    assert fits([[("INCR a", TWO, 0, 5)], [("INCR a", ONE, 4, 9)]], {"a": "2"})
    assert not fits([[("INCR a", TWO, 0, 3)], [("INCR a", ONE, 4, 9)]], {"a": "2"})


def test_final_data_must_follow_from_the_order() -> None:
    clients = [[("SET a 1", OK, 0, 5)], [("SET a 2", OK, 1, 9)]]
    assert [fits(clients, {"a": value}) for value in "123"] == [True, True, False]


def test_refused_command_needs_a_cause_and_has_no_effect() -> None:
    clients = [[("SET a 1", REFUSED, 0, 5)]]
    assert fits(clients, {}, allowed.FAULTS)
    assert not fits(clients, {"a": "1"}, allowed.FAULTS)
    assert not fits(clients, {})


@pytest.mark.parametrize(("text", "deadline_ns"), [("SET a 1", 100), ("BRPOP a 0", 1000)])
def test_outcome_may_be_unknown_only_after_the_deadline(text: str, deadline_ns: int) -> None:
    def fits_at(end_ns: int) -> bool:
        return fits([[(text, UNKNOWN, 0, end_ns)]], {}, allowed.FAULTS, deadline_ns=100, pop_deadline_ns=1000)

    assert fits_at(deadline_ns)
    assert not fits_at(deadline_ns * 9 // 10)


@pytest.mark.parametrize("reply", [UNKNOWN, REFUSED, None])
def test_hidden_outage_may_only_close_the_connection(reply: bytes | None) -> None:
    assert fits([[("SET a 1", reply, 0, 5)]], {}, allowed.FAULTS, hides_outages=True) == (reply is None)


def test_shards_cause_crossslot_only_in_a_backend() -> None:
    clients = [[("BRPOP a b 1", b"-CROSSSLOT Keys in request\r\n", 0, 5)]]
    assert not fits(clients, {}, allowed.SHARDS, allowed.FAULTS, allowed.UPGRADE)
    assert fits(clients, {}, allowed.SHARDS, allowed.BACKEND)


def test_pipelined_read_overtakes_no_command_of_another_shard() -> None:
    other = [("SET b 1", OK, 1, 2), ("GET a", NULL, 3, 4)]
    read, after = ("GET b", NULL, 0, 9), {"a": "1", "b": "1"}
    multi = [("MULTI", OK, 0, 9), ("SET a 1", QUEUED, 0, 9), ("EXEC", resp.array([OK]), 0, 9)]
    assert fits([[read, ("SET a 1", OK, 0, 9)], other], after, allowed.SHARDS)
    assert not fits([[("SET a 1", OK, 0, 9), read], other], after, allowed.SHARDS)
    assert not fits([[*multi, read], other], after, allowed.SHARDS)


def test_transaction_with_unknown_outcome_happens_later_or_never_but_whole() -> None:
    queued = [("MULTI", OK, 0, 1), ("SET a 1", QUEUED, 0, 1), ("SET b 1", QUEUED, 0, 1)]
    clients = [[*queued, ("EXEC", UNKNOWN, 0, 2), ("GET a", NULL, 3, 4)]]
    endings = ({}, {"a": "1", "b": "1"}, {"a": "1"})
    assert [fits(clients, after, allowed.FAULTS) for after in endings] == [True, True, False]


@pytest.mark.parametrize(("reply", "end_ns"), [(UNKNOWN, 2), (UNKNOWN, 4), (None, 0)])
def test_unknown_writes_keep_their_order_if_they_were_pipelined(reply: bytes | None, end_ns: int) -> None:
    clients = [[("APPEND a x", reply, 0, end_ns), ("APPEND a y", reply, 3, 5)]]
    assert fits(clients, {"a": "xy"}, allowed.FAULTS)
    assert fits(clients, {"a": "yx"}, allowed.FAULTS) == (end_ns == 2)


@pytest.mark.parametrize("key", ["a", "b"])
def test_exec_fails_exactly_if_the_watched_key_was_written(key: str) -> None:
    def ends_with(reply: bytes) -> bool:
        watcher = [("WATCH a", OK, 0, 1), ("MULTI", OK, 4, 5), ("PING", QUEUED, 4, 5), ("EXEC", reply, 4, 6)]
        return fits([watcher, [(f"SET {key} 1", OK, 2, 3)]], {key: "1"})

    assert (ends_with(b"*-1\r\n"), ends_with(b"*1\r\n+PONG\r\n")) == (key == "a", key == "b")


def test_mget_sees_half_of_a_write_only_across_shards_of_a_backend() -> None:
    clients = [[("MSET a 1 b 1", OK, 0, 9)], [("MGET a b", resp.array([NULL, resp.bulk(b"1")]), 1, 8)]]
    assert fits(clients, {"a": "1", "b": "1"}, allowed.SHARDS, allowed.BACKEND)
    assert not fits(clients, {"a": "1", "b": "1"}, allowed.SHARDS)
    assert not fits(clients, {"a": "1", "b": "1"})


def test_key_may_expire_within_the_round_but_does_not_return() -> None:
    start = [("SET a 1 PX 20", OK, 0, 1), ("GET a", NULL, 2, 3)]
    assert fits([start], {})
    assert not fits([[*start, ("GET a", resp.bulk(b"1"), 4, 5)]], {})
    assert not fits([[("SET a 1 PX 200", OK, 0, 1), start[1]]], {})


def test_expiry_is_a_change_only_after_watch() -> None:
    start = [("SET a 1 PX 20", OK, 0, 1), ("WATCH a", OK, 2, 3)]
    end = [("GET a", NULL, 6, 7), ("MULTI", OK, 8, 9), ("EXEC", b"*0\r\n", 8, 9)]
    assert fits([[*start, *end]], {})
    assert not fits([[*start, ("GET a", resp.bulk(b"1"), 4, 5), *end]], {})


def test_exec_may_fail_for_a_ttl_that_nobody_has_seen_end() -> None:
    end = [("WATCH a", OK, 2, 3), ("MULTI", OK, 8, 9), ("EXEC", b"*-1\r\n", 8, 9)]
    assert fits([[("SET a 1 PX 20", OK, 0, 1), *end]], {})
    assert not fits([[("SET a 1", OK, 0, 1), *end]], {"a": "1"})


def test_search_gives_no_verdict_only_after_a_larger_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "MAX_STATES", 3)
    writes: list[list[Sent]] = [[(f"SET a {number}", OK, 0, 9)] for number in range(4)]
    assert fits(writes, {"a": "0"})
    monkeypatch.setattr(search, "RETRY_FACTOR", 1)
    with pytest.raises(Undecided):
        fits(writes, {"a": "0"})


def test_unexecuted_requests_do_not_exhaust_the_search(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "MAX_STATES", 20)
    monkeypatch.setattr(search, "RETRY_FACTOR", 1)
    lost: list[list[Sent]] = [[(f"APPEND a {number}", None, 0, 0)] for number in range(3, 8)]
    assert fits([[("SET a 1", OK, 0, 5)], [("SET a 2", OK, 1, 9)], *lost], {"a": "1"}, allowed.FAULTS)


def fits_unanswered(monkeypatch: pytest.MonkeyPatch, texts: list[str], after: dict[str, str]) -> bool:
    """Search at most 60 states for concurrent requests with unknown outcomes."""
    monkeypatch.setattr(search, "MAX_STATES", 60)
    monkeypatch.setattr(search, "RETRY_FACTOR", 1)
    return fits([[(text, UNKNOWN, 0, 5)] for text in texts], after, allowed.FAULTS)


@pytest.mark.parametrize("last", ["21", "22"])
def test_unknown_writes_of_different_keys_do_not_multiply(monkeypatch: pytest.MonkeyPatch, last: str) -> None:
    texts = [f"APPEND {key} {number}" for number in "123" for key in "abc"]
    assert fits_unanswered(monkeypatch, texts, {"a": "31", "b": "2", "c": last}) == (last == "21")


def test_final_value_guides_the_order_of_unknown_appends(monkeypatch: pytest.MonkeyPatch) -> None:
    texts = [f"APPEND a {number}" for number in range(10)]
    assert fits_unanswered(monkeypatch, texts, {"a": "9471386"})


def test_unknown_write_may_reach_a_wrong_key_through_another(monkeypatch: pytest.MonkeyPatch) -> None:
    texts = ["RENAME b c", "RENAME a b", "SET a 1", "SET b 2", "SET d 3", "SET e 4"]
    assert fits_unanswered(monkeypatch, texts, {"b": "2", "c": "1", "e": "4"})


@pytest.mark.parametrize(("start_ms", "replies"), [(1000, [1]), (1950, [1, 0]), (3000, [0])])
def test_hash_expires_with_its_last_field_during_or_before_a_round(start_ms: int, replies: list[int]) -> None:
    model, rules = Model(), Rules(1000, 1100, {}, False, {})
    commands = [b"HSET h a 1".split(), b"HPEXPIREAT h 2000 FIELDS 1 a".split()]
    data = next(model.outcomes(Request(commands, is_transaction=True), {}, rules)).writes
    later = rules._replace(earliest_ms=start_ms, latest_ms=start_ms + 100)
    outcomes = model.outcomes(Request([[b"EXISTS", b"h"]]), data, later)
    assert [each.reply for each in outcomes] == list(map(resp.integer, replies))
