"""Once a change of the catalogue is acknowledged, no node answers from its earlier copy."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.scripts import call, clients

FCALL = ("FCALL", "f", 1, "k")


def load(version):
    code = f"#!lua name=l\nredis.register_function('f', function() return {version} end)"
    return "FUNCTION", "LOAD", "REPLACE", code


@pytest.fixture
def pair():
    """A client of the leader and one of a follower."""
    cluster = started(keyspaces=("default", "far"))
    leader = cluster.elect()
    admin, user = clients(cluster, leader, leader % 3 + 1)
    assert (call(admin, load(1)), call(user, FCALL)) == (b"l", 1)
    return admin, user


def call_after_missed_change(admin, user, change, *commands):
    """Send commands to a follower that has not heard of an acknowledged change. Return the last reply."""
    cluster = admin.cluster
    cluster.cut.add((admin.node, user.node))
    assert isinstance(call(admin, change), bytes)
    cluster.send(user.node, user.connection, *commands)
    cluster.cut.clear()
    return user.receive(len(commands))[-1]


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("change", "commands", "expected"),
    [
        (load(2), [FCALL], 2),
        (load(2), [("FCALL", "f", 1, "far:k")], 2),
        (load(2), [("FCALL", "f", 2, "k", "far:k")], 2),
        (load(2), [("EVAL", "return 1", 1, "k"), FCALL], 2),
        (load(2), [("MULTI",), FCALL, ("EXEC",)], [2]),
        (load(2), [("MULTI",), ("GET", "far:k"), FCALL, ("EXEC",)], [None, 2]),
        (("FUNCTION", "DELETE", "l"), [FCALL, ("PING",)], b"PONG"),
        (("FUNCTION", "DELETE", "l"), [FCALL], "ERR Function not found"),
        (("FUNCTION", "FLUSH"), [("FUNCTION", "LIST")], []),
        (("FUNCTION", "FLUSH"), [("MULTI",), ("FUNCTION", "LIST"), ("EXEC",)], [[]]),
        (
            ("CONFIG", "SET", "maxmemory", "1000000"),
            [("CONFIG", "GET", "maxmemory")],
            [b"maxmemory", b"1000000"],
        ),
    ],
)
def test_lagging_follower_sees_an_acknowledged_change(pair, change, commands, expected):
    assert call_after_missed_change(*pair, change, *commands) == expected


@pytest.mark.slow
def test_change_back_is_not_skipped_by_a_follower_that_missed_the_first(pair):
    admin, user = pair
    setting = "CONFIG", "SET", "maxmemory"
    assert call_after_missed_change(admin, user, (*setting, "1gb"), (*setting, 0)) == OK
    assert admin("CONFIG GET maxmemory") == [b"maxmemory", b"0"]


def test_queued_call_does_not_run_new_code_while_another_node_may_run_the_old(pair):
    admin, user = pair
    cluster, caller = admin.cluster, Client(admin.cluster, admin.node)
    speculator = cluster.hosts[admin.node].speculator
    assert call(caller, FCALL) == 1
    cluster.cut.add((admin.node, user.node))
    speculator.tick = speculator.dirty_groups.clear
    cluster.send(caller.node, caller.connection, FCALL)
    cluster.send(admin.node, admin.connection, load(2))
    del speculator.tick
    speculator._schedule(0)
    cluster.turn(admin.node)
    assert caller.receive(within_ms=20) == []
    assert caller.receive() == [2]


def test_steady_calls_do_not_wait_for_the_lease(pair, monkeypatch):
    _, user = pair
    monkeypatch.setattr(user.cluster.hosts[user.node].scripts.lease, "defer", pytest.fail)
    assert [call(user, FCALL) for _ in range(50)] == [1] * 50


@pytest.mark.slow
def test_isolated_node_shows_its_settings_but_not_its_functions(pair):
    _, user = pair
    user.cluster.cut |= {link for node in (1, 2, 3) for link in ((node, user.node), (user.node, node))}
    user.cluster.run(50)
    assert user("CONFIG GET maxmemory", within_ms=400) == [b"maxmemory", b"0"]
    assert isinstance(Client(user.cluster, user.node)("FUNCTION LIST", within_ms=20_000), str)


@pytest.mark.slow
def test_lease_works_once_the_metadata_group_holds_no_keys(pair):
    admin, user = pair
    assert admin("KEYSPACE ALTER default PARTITION hash SHARDS 2") == OK
    admin.cluster.run(2000)
    assert call_after_missed_change(admin, user, load(2), ("FCALL", "f", 3, "a", "b", "c")) == 2


@pytest.mark.slow
@pytest.mark.ci_cases("50")
@pytest.mark.parametrize("offset_ms", [25, 50, 75])
def test_config_get_outwaits_a_lost_append_at_any_time_between_heartbeats(pair, offset_ms):
    pair[0].cluster.run(offset_ms)
    change, read = ("CONFIG", "SET", "maxmemory", "1000000"), ("CONFIG", "GET", "maxmemory")
    assert call_after_missed_change(*pair, change, read) == [b"maxmemory", b"1000000"]
