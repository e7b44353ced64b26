"""The in-memory cluster applies its faults and reports each outcome truthfully."""

import json

import pytest

from comity.blocks import _cluster_inspection
from comity.blocks.cluster import CommandError, IndeterminateError, SimulatedCluster


@pytest.mark.slow
def test_minority_rejects_a_read():
    cluster = SimulatedCluster()
    cluster.partition(1)
    with pytest.raises(CommandError, match="CLUSTERDOWN"):
        cluster.execute(1, "GET", "key")
    with pytest.raises(RuntimeError, match="heal"):
        cluster.create_keyspace("late")


def test_crash_keeps_acknowledged_write_and_leaves_pending_one_unknown():
    cluster, value = SimulatedCluster(1), b"\xff" * 100_000
    cluster.execute(1, "SET", "key", value)
    pending = cluster.submit(1, "INCR", "count")
    cluster.crash(1)
    with pytest.raises(ConnectionRefusedError):
        cluster.execute(1, "PING")
    cluster.restart(1)
    assert cluster.execute(1, "GET", "key") == value
    with pytest.raises(IndeterminateError):
        pending()


def test_late_reply_is_not_taken_for_that_of_the_next_command():
    cluster = SimulatedCluster(1)
    with pytest.raises(IndeterminateError):
        cluster.execute(1, "BLPOP", "empty", 31)
    assert cluster.execute(1, "PING") == b"PONG"


def test_push_is_not_taken_for_a_reply():
    cluster = SimulatedCluster(1)
    for command in ("HELLO 3", "CLIENT TRACKING ON", "GET key"):
        cluster.execute(1, *command.split())
    cluster.submit(1, "SET", "key", 1)
    assert cluster.execute(1, "BLPOP", "empty", 0.1) is None
    assert cluster.execute(1, "SUBSCRIBE", "news") == [b"subscribe", b"news", 1]


def test_seed_determines_the_run_of_a_transaction():
    def end_s(seed):
        cluster = SimulatedCluster(seed=seed)
        cluster.execute(2, "MULTI")
        cluster.execute(2, "INCR", "count")
        assert cluster.execute(2, "EXEC") == [1]
        return cluster.now_s

    assert end_s(1) == end_s(1) != end_s(2)


def test_client_has_its_own_connection_and_outlives_a_restart():
    cluster = SimulatedCluster(1)
    one, other = cluster.client(1), cluster.client(1)
    one.execute("MULTI")
    assert other.execute("INCR", "count") == 1
    cluster.restart(1)
    assert other.execute("INCR", "count") == 2


@pytest.mark.parametrize("begin", ["MULTI", "WATCH count"])
def test_client_sends_no_command_of_a_lost_transaction(begin):
    cluster = SimulatedCluster(1)
    client = cluster.client(1)
    client.execute(*begin.split())
    cluster.restart(1)
    with pytest.raises(ConnectionResetError):
        client.execute("INCR", "count")
    assert client.execute("GET", "count") is None


@pytest.mark.slow
def test_client_keeps_its_level_after_a_restart():
    cluster = SimulatedCluster()
    client = cluster.client(2, consistency="eventual")
    client.execute("SET", "key", 1)
    cluster.restart(2)
    cluster.partition(2)
    assert client.execute("GET", "key") == b"1"


@pytest.mark.slow
def test_log_and_messages_show_an_entry_that_a_cut_off_leader_cannot_commit():
    cluster = SimulatedCluster()
    old, start_s = cluster.leader(), cluster.now_s
    cluster.partition(old)
    cluster.submit(old, "SET", "key", "lost")
    cluster.run_until(lambda: cluster.leader() not in (old, None))
    entry = cluster.log(old)[-1]
    assert (entry.term, entry.committed, entry.commands) == (cluster.term(old), False, ["SET key lost"])
    messages = cluster.messages("default", since_s=start_s)
    assert all(each.lost == (old in (each.sender, each.receiver)) for each in messages)
    sent = [each.fields["entries"] for each in messages if each.kind == "Append" and each.sender == old]
    assert [{"term": entry.term, "commands": ["SET key lost"]}] in sent
    votes = [each.fields for each in messages if each.kind == "VoteReply"]
    assert {"term": cluster.term(cluster.leader()), "granted": True} in votes


@pytest.mark.slow
def test_every_mode_shows_plain_values():
    cluster = SimulatedCluster()
    for mode in ("raft", "chain", "primary-backup", "paxos", "quorum", "gossip"):
        cluster.create_keyspace(mode, mode)
        cluster.execute(2, "SET", f"{mode}:key", b"\xff")
        cluster.run(0.5)
        assert {each.keyspace for each in cluster.messages(mode)} == {mode}
        if mode in ("paxos", "quorum", "gossip"):
            assert cluster.leader(mode) is None
            with pytest.raises(ValueError, match="no log"):
                cluster.log(1, mode)
        else:
            leader = cluster.leader(mode)
            assert cluster.term(leader, mode) >= 1
            assert any(
                each.committed and f"SET {mode}:key ·" in each.commands for each in cluster.log(leader, mode)
            )
    json.dumps([cluster.messages(), cluster.log(1)])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit", "value", "most"), [("MAX_MESSAGES", 5, 5), ("MAX_MESSAGE_BYTES", 1500, 20)]
)
def test_only_the_latest_messages_are_kept(monkeypatch, limit, value, most):
    monkeypatch.setattr(_cluster_inspection, limit, value)
    cluster = SimulatedCluster()
    for _ in range(20):
        start_s = cluster.now_s
        cluster.execute(1, "SET", "key", "x" * 1000)
    assert 0 < len(cluster.messages()) <= most
    assert cluster.messages(since_s=start_s)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 12))])
def test_byzantine_keyspace_tolerates_a_liar_beside_other_keyspaces(seed):
    cluster = SimulatedCluster(4, seed=seed)
    cluster.create_keyspace("shop")
    cluster.execute(1, "SET", "shop:order", 1)
    with pytest.raises(ValueError, match="hide"):
        cluster.create_keyspace("shop", "byzantine")
    cluster.create_keyspace("vault", "byzantine")

    def senders_of_conflicting_votes():
        start_s, blocks = cluster.now_s, {}
        before = int(cluster.execute(1, "GET", "vault:gold") or 0)
        for count in range(1, 17):
            assert cluster.execute(1 + count % 3, "INCR", "vault:gold") == before + count
        cluster.run(0.5)
        for each in cluster.messages("vault", since_s=start_s):
            if each.kind == "Vote":
                vote = (each.sender, *(each.fields[name] for name in ("node", "height", "round", "step")))
                blocks.setdefault(vote, set()).add(each.fields["block"])
        return {vote[0] for vote, seen in blocks.items() if len(seen) > 1}

    cluster.lie(4)
    assert cluster.execute(4, "INCR", "shop:order") == 2
    assert {*senders_of_conflicting_votes(), *senders_of_conflicting_votes()} == {4}
    assert any("INCR vault:gold" in each.commands for each in cluster.log(1, "vault"))
    cluster.restart(4)
    assert not senders_of_conflicting_votes()


def test_wrong_arguments_are_rejected():
    cluster = SimulatedCluster(1)
    for message, call in {
        "consistency must be": lambda: cluster.client(1, consistency="strong"),
        "r must be from 1 to 1": lambda: cluster.create_keyspace("k", "quorum", r=2),
        "only the mode quorum": lambda: cluster.create_keyspace("k", w=1),
        "needs 4": lambda: cluster.create_keyspace("k", "byzantine"),
        "without ':'": lambda: cluster.create_keyspace("k:", "byzantine"),
        "unknown field": lambda: cluster.create_keyspace("k", "byzantine", options={"fast": 1}),
        "a lie must be": lambda: cluster.lie(1, "fib"),
        "create one first": lambda: cluster.lie(1),
        "no keyspace 'typo'": lambda: cluster.leader("typo"),
        "keyspace must be a string": lambda: cluster.messages(1),
        "since_s": lambda: cluster.messages(since_s=float("nan")),
        "a key must be": lambda: cluster.history(["key"]),
    }.items():
        with pytest.raises((TypeError, ValueError, RuntimeError), match=message):
            call()
