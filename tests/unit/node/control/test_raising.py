"""When data below the floor is raised, and what a node tells its peers about its format."""

import pytest
from tests.support.old_logs import OldCluster, command_entry, segment

from comity.formats.frames import FrameParser
from comity.formats.handshake import Challenge, decode_challenge, encode_challenge
from comity.formats.versions import FIRST, FLOOR, RUNNABLE, SUPPORTED, Formats
from comity.keyspaces import catalogue, upgrades
from comity.node.control.raising import EARLIER_VERSION, NEWER_LOG, UNREACHABLE, decide
from comity.node.storage.wal import WriteAheadLog

NEWEST, OWN = SUPPORTED.newest, (3, 50)
PREVIOUS = Formats(FIRST, FLOOR)


def answer(data_format=0, position=(0, 0), formats=RUNNABLE):
    sent = Challenge(
        node=2, nonce=b"", keyed=True, formats=formats, data_format=data_format, position=position
    )
    return decode_challenge(FrameParser(1024).feed(encode_challenge(sent))[0])


WAITING, EMPTY, OLD = answer(9, OWN), answer(), answer(formats=PREVIOUS)


@pytest.mark.parametrize(
    ("answers", "unconfirmed", "confirmed", "obstacles"),
    [
        ((WAITING, answer(7, (2, 90))), NEWEST, NEWEST, []),
        ((WAITING, EMPTY), NEWEST, NEWEST, []),
        ((WAITING, UNREACHABLE), 0, NEWEST, [UNREACHABLE]),
        ((EMPTY, UNREACHABLE), 0, NEWEST, [UNREACHABLE]),
        ((WAITING, answer(9, (3, 51))), 0, NEWEST, [NEWER_LOG]),
        ((OLD, UNREACHABLE), 0, 0, [EARLIER_VERSION, UNREACHABLE]),
        ((answer(NEWEST), UNREACHABLE), NEWEST, NEWEST, []),
        ((answer(FLOOR), OLD), FLOOR, FLOOR, []),
    ],
    ids=["met", "empty disk", "lost", "lost and empty", "lagging", "rolling", "raised", "finalized"],
)
def test_node_raises_its_data_only_together_with_its_members(answers, unconfirmed, confirmed, obstacles):
    by_node = dict(enumerate(answers, 2))
    decision = decide(OWN, by_node, is_confirmed=False)
    assert (decision.format, list(decision.obstacles.values())) == (unconfirmed, obstacles)
    assert decide(OWN, by_node, is_confirmed=True).format == confirmed


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_node_does_not_raise_its_data_for_a_cluster_that_it_cannot_join(is_confirmed):
    later = answer(NEWEST + 1, formats=Formats(NEWEST, NEWEST + 1))
    decision = decide(OWN, {2: later}, is_confirmed)
    assert not decision.format
    assert "start a newer version" in decision.obstacles[2]


def announced(cluster):
    return {(host.peers.own_formats, host.peers.data_format) for host in cluster.hosts.values()}


def test_new_cluster_starts_at_the_floor_and_finalizes_at_once():
    cluster = OldCluster([{}] * 3)
    assert {host.context.format for host in cluster.hosts.values()} == {FLOOR}
    assert announced(cluster) == {(RUNNABLE, 0)}
    assert cluster.call(cluster.elect(), ("SET", "a", 1)) == b"+OK\r\n"
    assert announced(cluster) == {(RUNNABLE, NEWEST)}


def test_new_cluster_that_is_killed_before_it_has_chosen_its_format_still_finalizes():
    cluster = OldCluster([{}] * 3)
    cluster.run(1)
    cluster.restart(1, 2, 3)
    assert {host.wal.found_format for host in cluster.hosts.values()} == {FLOOR}
    cluster.elect()
    cluster.run(500)
    assert announced(cluster) == {(RUNNABLE, NEWEST)}


def test_cluster_of_the_previous_release_keeps_its_format_and_accepts_its_empty_nodes():
    cluster = OldCluster([{}] * 3, formats=PREVIOUS)
    cluster.elect()
    cluster.run(500)
    cluster.formats = SUPPORTED
    cluster.restart(1, 2, 3)
    assert {data_format for _, data_format in announced(cluster)} == {FLOOR}
    cluster.elect()
    cluster.run(5000)
    assert announced(cluster) == {(SUPPORTED, FLOOR)}


@pytest.mark.parametrize("found", [1, 4, 9, FLOOR - 1])
def test_first_write_raises_old_data_beyond_what_the_previous_release_opens(found):
    cluster = OldCluster([segment(found, [command_entry(1, ("SET", "a", 1))])] * 3)
    cluster.run(1)
    assert (
        WriteAheadLog.recover((name, bytes(data)) for name, data in cluster.segments[1].items()).format
        == NEWEST
    )
    assert cluster.call(cluster.elect(), ("GET", "a")) == b"$1\r\n1\r\n"
    assert cluster.hosts[1].metadata_group.catalogue.format == NEWEST
    assert (1, "data format raised", {"found": found, "format": NEWEST}) in cluster.notes


def test_raised_cluster_does_not_stay_at_a_finalization_that_its_old_leader_had_only_appended():
    finalized = catalogue.encode(catalogue.with_format(catalogue.EMPTY, FLOOR))
    entry = command_entry(1, ("COMITY.CATALOGUE", 0, finalized), format_=FLOOR - 1)
    cluster = OldCluster([segment(FLOOR - 1, [entry])] * 3)
    cluster.elect()
    cluster.run(500)
    assert {host.metadata_group.catalogue.format for host in cluster.hosts.values()} == {NEWEST}


def test_hold_of_an_unfinished_upgrade_ends_when_its_data_is_raised():
    held = upgrades.restarted(catalogue.with_format(catalogue.EMPTY, FLOOR - 1), FLOOR, is_held=True)
    entry = command_entry(1, ("COMITY.CATALOGUE", 0, catalogue.encode(held)), format_=FLOOR - 1)
    cluster = OldCluster([segment(FLOOR - 1, [entry])] * 3)
    cluster.elect()
    cluster.run(500)
    raised = cluster.hosts[1].metadata_group.catalogue
    assert (raised.format, upgrades.state_of(raised)) == (NEWEST, upgrades.NO_UPGRADE)
