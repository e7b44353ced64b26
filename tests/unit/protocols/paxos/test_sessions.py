"""Paxos reads below linearizable: session tokens and the session guarantees."""

from typing import Any

import pytest
from tests.support.protocols.paxos_sessions import run_sessions
from tests.unit.protocols.paxos.cluster import MS, Cluster
from tests.unit.protocols.paxos.semantics import command, result

from comity.protocols.paxos.tokens import MANY_KEYS_TOKEN, ballot_seen, token_after
from comity.replica import Answered, Refused, View


@pytest.mark.slow
def test_session_guarantees_hold_across_nodes() -> None:
    assert sum(run_sessions(seed) for seed in range(10)) > 100  # The sum counts reads served locally.


def test_single_key_token_keeps_highest_ballot() -> None:
    token = token_after(b"", b"a", (3, 1))
    assert ballot_seen(token, b"a") == (3, 1)
    assert ballot_seen(token_after(token, b"a", (2, 2)), b"a") == (3, 1)
    assert ballot_seen(token, b"b") is None
    assert ballot_seen(b"", b"b") == (0, 0)


def test_session_that_has_seen_two_keys_reads_through_quorums() -> None:
    token = token_after(token_after(b"", b"a", (3, 1)), b"b", (1, 1))
    assert token == MANY_KEYS_TOKEN
    assert ballot_seen(token, b"a") is None
    assert token_after(token, b"a", (9, 1)) == MANY_KEYS_TOKEN


def test_malformed_token_forces_quorum_reads() -> None:
    assert ballot_seen(b"\xc1 nonsense", b"a") is None
    assert token_after(b"\xc1 nonsense", b"a", (1, 1)) == MANY_KEYS_TOKEN


def ask(cluster: Cluster, number: int, *payload: Any, **how: Any) -> Any:
    outcome = cluster.ask(number, b"a", command(*payload), **how)
    assert isinstance(outcome, Answered), outcome
    return outcome


def test_session_reads_its_own_write_here_and_at_a_node_that_lags() -> None:
    cluster = Cluster(1)
    token = ask(cluster, 1, "SET", "5").token
    cluster.run(10 * MS)
    before = len(cluster.trace)
    again = ask(cluster, 1, "GET", writes=False, level="session", token=token)
    assert result(again.reply) == "5"
    assert len(cluster.trace) == before  # No message was sent.
    cluster.isolate(3)
    token = ask(cluster, 1, "SET", "6", token=token).token
    cluster.run(10 * MS)
    cluster.partition()
    assert result(ask(cluster, 3, "GET", writes=False, level="session", token=token).reply) == "6"
    assert result(ask(cluster, 3, "GET", writes=False, level="eventual").reply) == "5"


def test_eventual_reads_are_answered_in_a_minority() -> None:
    cluster = Cluster(1)
    ask(cluster, 1, "SET", "5")
    cluster.run(10 * MS)
    cluster.isolate(2)
    assert result(ask(cluster, 2, "GET", writes=False, level="eventual").reply) == "5"
    refused = cluster.ask(2, b"a", command("GET"), writes=False)
    assert isinstance(refused, Refused)


@pytest.mark.parametrize("level", ["sequential", "causal"])
def test_sequential_and_causal_are_served_as_linearizable(level: str) -> None:
    cluster = Cluster(1)
    cluster.isolate(3)
    ask(cluster, 1, "SET", "5")
    cluster.partition()
    assert result(ask(cluster, 3, "GET", writes=False, level=level).reply) == "5"


def test_unknown_level_is_rejected_with_alternatives() -> None:
    outcome = Cluster(1).ask(1, b"a", command("GET"), writes=False, level="snapshot")
    assert isinstance(outcome, Refused)
    assert outcome.reason == "invalid"
    assert "linearizable, sequential, causal, session, eventual" in outcome.detail


def test_non_member_rejects_request_with_member_hint() -> None:
    cluster = Cluster(1, 4, view=View(1, (2, 1, 3)))
    outcome = cluster.ask(4, b"a", command("GET"), writes=False, level="eventual")
    assert isinstance(outcome, Refused)
    assert outcome.leader == 2
