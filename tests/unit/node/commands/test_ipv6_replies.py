"""Replies write IPv6 addresses as Redis does, and limits by address apply to IPv6 clients."""

import msgspec
import pytest
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_reply

from comity.node.runtime.config import HostConfig


class Ipv6Cluster(Cluster):
    def configured(self, config: HostConfig) -> HostConfig:
        members = tuple(
            msgspec.structs.replace(each, peer=f"[fd00::{each.node}]:8", redis=f"[fd00::{each.node}]:9")
            for each in config.members
        )
        return msgspec.structs.replace(config, members=members)

    def ask(self, *args: str | int, address: str = "[::1]:5", clustered: bool = False) -> str:
        """Send a command to node 1 on a new connection from `address`."""
        self.connections += 1
        self.hosts[1].client_input.on_connect(self.connections, address, clustered=clustered)
        self.send(1, self.connections, args)
        self.run(30)
        return str(parse_reply(self.received(1, self.connections), encoding="utf-8"))


@pytest.fixture
def cluster() -> Ipv6Cluster:
    cluster = Ipv6Cluster(3, clustered=True)
    cluster.elect()
    cluster.run(1000)
    return cluster


def test_host_fields_have_no_brackets(cluster: Ipv6Cluster) -> None:
    assert "'fd00::2', '9'" in cluster.ask("ROLE")
    assert "'name', '[fd00::2]:9', 'ip', 'fd00::2'" in cluster.ask("SENTINEL", "SENTINELS", "default")
    assert cluster.ask("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "default").startswith("['fd00::")
    assert " fd00::2:7@8 " in cluster.ask("CLUSTER", "NODES", clustered=True)
    assert "['fd00::" in cluster.ask("CLUSTER", "SLOTS", clustered=True)


@pytest.mark.parametrize("words", [("ADDR", "[fd00::9]:5"), ("ADDR", "fd00::9:5"), ("IP", "fd00::9")])
def test_client_filter_finds_ipv6_client(cluster: Ipv6Cluster, words: tuple[str, str]) -> None:
    assert " addr=[fd00::9]:5 laddr=[fd00::1]:9 " in cluster.ask("CLIENT", "INFO", address="[fd00::9]:5")
    assert cluster.ask("CLIENT", "KILL", *words) == "1"


@pytest.mark.slow
def test_limits_by_address_apply_to_ipv6_clients(cluster: Ipv6Cluster) -> None:
    settings = ("comity-allow", "fd00::/64", "comity-connections-per-address", 1)
    assert cluster.ask("CONFIG", "SET", *settings) == "OK"
    cluster.run(200)
    assert cluster.ask("PING", address="[fd00::9]:5") == "PONG"
    assert cluster.ask("PING", address="[fd00::a]:5") == "PONG"
    assert cluster.ask("PING", address="[fd00::9]:6").startswith("ERR")
    assert "comity-allow" in cluster.ask("PING", address="[fd01::9]:5")
    assert cluster.ask("PING") == "PONG"
