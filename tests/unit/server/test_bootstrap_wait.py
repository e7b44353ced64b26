"""A new node serves only after it has met the other initial members, or after a bounded wait."""

import asyncio

import msgspec
import pytest
from tests.support.memory_cluster import Cluster

from comity.server import bootstrap_wait


def new_node():
    cluster = Cluster(3)
    cluster.elect()
    host = cluster.hosts[3]
    host.peers.config = msgspec.structs.replace(host.peers.config, directory="third")
    host.peers.formats_by_node = {3: host.peers.formats_by_node[3]}
    return cluster, host


def test_new_node_rejects_writes_until_it_has_recorded_every_member(monkeypatch):
    monkeypatch.setattr(bootstrap_wait, "TIMEOUT_S", float("inf"))
    cluster, host = new_node()

    async def scenario():
        waiting = bootstrap_wait.hold_until_members_are_known(host)
        host.peers.on_handshake(1, "", 1, "first")
        await asyncio.sleep(0)
        assert cluster.call(3, ("SET", "key", 1)).startswith(b"-LOADING")
        assert not host.health()[0]
        host.peers.on_handshake(2, "", 1, "second")
        await waiting

    asyncio.run(scenario())
    assert host.wal.directories == {1: "first", 2: "second"}
    assert cluster.call(3, ("SET", "key", 1)) == b"+OK\r\n"


@pytest.mark.slow
def test_new_node_serves_without_a_late_member_after_the_timeout(monkeypatch):
    monkeypatch.setattr(bootstrap_wait, "TIMEOUT_S", 0)
    cluster, host = new_node()

    async def scenario():
        await bootstrap_wait.hold_until_members_are_known(host)

    asyncio.run(scenario())
    assert cluster.call(3, ("SET", "key", 1)) == b"+OK\r\n"


def test_node_that_has_recorded_a_member_does_not_wait():
    _, host = new_node()
    host.peers.on_handshake(1, "", 1, "first")
    assert bootstrap_wait.hold_until_members_are_known(host) is None
