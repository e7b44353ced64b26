"""Which node a client with `spread_by` uses."""

from collections import Counter

import pytest

import comity
from comity.client import spreading
from comity.client.commands import CommandRouter
from comity.client.topology import ClusterTopology
from comity.pooling.blocking import run_blocking


def topology(machine, zone="", numbers=(1, 2, 3), seed=1):
    members = ClusterTopology([("127.0.0.1", seed)], "two-choices", zone, machine)
    update(members, numbers)
    return members


def update(members, numbers=(1, 2, 3), down=()):
    nodes = [(n, "127.0.0.1", n, "odd" if n % 2 else "even", n not in down) for n in numbers]
    members.update(nodes, [(b"default", "linearizable", "whole", 1, [(b"", 0, 1, numbers)])])


def node_for(members, *command):
    router = CommandRouter(members, "", str.encode)
    return router.choose_node(router.request(command or ("PING",))).port


def find_lag(members, *answers):
    """Let the probes answer in turn, and return the nodes that were asked."""
    asked = []

    async def keeps_up(member):
        asked.append(member.port)
        return answers[len(asked) - 1]

    run_blocking(members.spreading.find_lag(keeps_up))
    return asked


def test_numbered_machines_take_the_nodes_in_turn_whatever_their_seed():
    assert [node_for(topology(machine)) for machine in range(1, 7)] == [1, 2, 3, 1, 2, 3]
    assert node_for(topology(2, numbers=(3, 1, 2), seed=3)) == 2
    assert node_for(topology(None, seed=3)) == 1


def test_named_machines_use_all_nodes():
    counts = Counter(node_for(topology(f"web-{number}")) for number in range(90))
    assert min(counts[node] for node in (1, 2, 3)) >= 20


def test_machine_uses_its_zone_while_a_node_there_is_up():
    assert [node_for(topology(machine, "odd")) for machine in (1, 2, 3)] == [1, 3, 1]
    update(members := topology(1, "odd"), down=(1, 3))
    assert node_for(members) == 2


def test_one_retry_goes_to_the_next_node_without_moving_the_client():
    members = topology(2)
    assert members.choose(but=members.choose()).port == 3
    assert node_for(members) == 2


def test_client_returns_to_its_node_once_no_connection_is_in_use_and_no_cursor_can_be_left(monkeypatch):
    now_s = 0.0
    monkeypatch.setattr(spreading.time, "monotonic", lambda: now_s)
    update(members := topology(2), down=(2,))
    assert node_for(members, "FT.AGGREGATE", "index", "*", "WITHCURSOR") == 3
    other = members.choose()
    update(members)
    assert node_for(members) == 3
    now_s += spreading.CURSOR_IDLE_S
    members.adjust_in_flight(other, 1)
    assert node_for(members) == 3
    members.adjust_in_flight(other, -1)
    assert node_for(members) == 2


def test_busy_client_leaves_a_node_that_is_removed():
    members = topology(2, seed=2)
    members.adjust_in_flight(members.choose(), 1)
    update(members, numbers=(1, 3))
    assert node_for(members) == 3


@pytest.mark.parametrize(
    ("answers", "node"),
    [
        pytest.param([True], 2, id="a slow command"),
        pytest.param([False, False], 2, id="an outage"),
        pytest.param([False, True, True], 2, id="the end of an election"),
        pytest.param([False, True, False], 3, id="lag"),
    ],
)
def test_client_leaves_a_suspected_node_only_if_another_one_does_better(answers, node):
    members = topology(2)
    assert find_lag(members) == []
    members.suspect(members.choose(), b"key")
    assert find_lag(members, *answers) == [2, 3, 2][: len(answers)]
    assert (node_for(members), members.spreading.probe_key) == (node, b"key")


def test_node_that_was_down_is_used_only_after_it_has_answered_a_read():
    update(members := topology(2), down=(2,))
    assert find_lag(members) == []
    update(members)
    for answer, node in ((False, 3), (True, 2)):
        assert find_lag(members, answer) == [2]
        assert node_for(members) == node


def test_client_keeps_to_one_node_while_none_answers_reads_after_an_outage():
    update(members := topology(2), down=(1, 2, 3))
    find_lag(members)
    update(members, down=(2,))
    assert find_lag(members, False, False) == [3, 1]
    assert {node_for(members) for _ in range(20)} == {3}


@pytest.mark.parametrize("kind", [comity.Client, comity.AsyncClient])
def test_machine_is_a_number_or_a_name_and_no_switch(kind):
    for text, machine in (("2", 2), ("web-2", "web-2"), ("", None)):
        assert kind.from_url(f"redis://127.0.0.1:1?spread_by={text}").caller.options.spread_by == machine
    for value in (True, "true", 1.5):
        with pytest.raises(ValueError, match="this machine's number or name"):
            kind(spread_by=value)
