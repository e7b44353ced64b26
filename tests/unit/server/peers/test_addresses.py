"""Peers find each other although they listen on wildcard addresses, or DNS fails."""

import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.peer_ports import KEY, Node, run
from tests.support.waiting import async_until

from comity.chaos.ports import free_ports
from comity.replica import AddMember, Member


class Resolver:
    """Answers every name under `.test` with `address`, unless `state` is "down" or "hangs"."""

    def __init__(self) -> None:
        self.state, self.address = "up", "127.0.0.1"
        self.has_hung = False
        self.released, self._real = threading.Event(), socket.getaddrinfo

    def __call__(self, host: str, *args: Any, **options: Any) -> Any:
        if not host.endswith(".test"):
            return self._real(host, *args, **options)
        if self.state == "down":
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        if self.state == "hangs":
            self.has_hung = True
            self.released.wait()
        return self._real(self.address, *args, **options)


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Resolver]:
    monkeypatch.setattr(socket, "getaddrinfo", resolver := Resolver())
    yield resolver
    resolver.released.set()


def dial_by_name(node: Node, other: Node) -> None:
    node.port.set_peers({other.number: other.address.replace("127.0.0.1", f"node{other.number}.test")})


@pytest.mark.parametrize("state", ["down", "hangs"])
def test_restarted_peer_connects_both_ways_without_dns(resolver: Resolver, state: str) -> None:
    async def body() -> None:
        one, two = Node(1, KEY), Node(2, KEY, address=f"127.0.0.1:{free_ports(1)[0]}")
        dial_by_name(one, two)
        await async_until(lambda: one.peers.up)
        resolver.state = state
        two.port.shut_down()
        await async_until(lambda: not one.peers.up)
        two = Node(2, KEY, address=two.address)
        dial_by_name(two, one)
        await async_until(lambda: one.peers.up and two.peers.up)

    run(body)


def test_late_answer_replaces_the_remembered_address(resolver: Resolver) -> None:
    async def body() -> None:
        one, two = Node(1, KEY), Node(2, KEY, address=f"127.0.0.1:{free_ports(1)[0]}")
        dial_by_name(one, two)
        await async_until(lambda: one.peers.up)
        resolver.state, resolver.address = "hangs", "::1"
        link, nonce = one.port.links[2], one.port.links[2].nonce
        two.port.shut_down()
        await async_until(lambda: resolver.has_hung and link.nonce != nonce and not one.peers.up)
        Node(2, KEY, address=two.address.replace("127.0.0.1", "[::1]"))
        resolver.state = "down"
        resolver.released.set()
        await async_until(lambda: one.peers.up)

    run(body)


def test_new_member_announces_its_address_once_it_knows_it() -> None:
    async def body() -> None:
        old, new = Node(3, KEY), Node(4, KEY)
        new.peers.own_address = "[::]:7004"
        new.add_peers(old)
        await async_until(lambda: old.peers.announced == {4: "127.0.0.1:7004"})
        new.peers.own_address = "four.test:8004"
        new.add_peers(old)
        await async_until(lambda: old.peers.announced == {4: "four.test:8004"})

    run(body)


def test_addresses_follow_the_membership_except_for_wildcards() -> None:
    cluster = Cluster()
    leader = cluster.hosts[cluster.elect()]
    configured = cluster.hosts[1].peers.links[2]
    for listed, own, dialled in (("two.test:1", "two.test:1", "two.test:1"), ("[::]:1", "", configured)):
        leader.default.administer(AddMember(Member(2, listed, "[::]:2")), lambda _: None)
        cluster.run(500)
        assert (cluster.hosts[2].peers.own_address, cluster.hosts[1].peers.links[2]) == (own, dialled)
        assert cluster.hosts[1].peers.addresses()[2] == {
            "peer": dialled,
            "redis": dialled.replace(":1", ":2"),
        }
