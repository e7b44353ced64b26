"""What nodes may store before an upgrade is finalized, and what they make of older data."""

import msgspec
import pytest
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.formats.versions import SUPPORTED
from comity.node.runtime.dynamic_config import SETTINGS
from comity.security import rule_formats
from comity.simulator.previous_release import PREVIOUS_FORMATS

OK = b"+OK\r\n"


class UpgradedCluster(Cluster):
    """A cluster of the previous release whose nodes have restarted with this one, and with `users`."""

    def __init__(self, users=None):
        self.users = {}
        super().__init__(3, formats=PREVIOUS_FORMATS)
        self.elect()
        self.run(1000)
        self.formats, self.users = SUPPORTED, users or {}
        for node in (1, 2, 3):
            self.kill(node)
            self.start(node)
        self.leader = self.elect()
        self.run(1500)
        assert self.hosts[1].context.format == PREVIOUS_FORMATS.newest

    def configured(self, config):
        return msgspec.structs.replace(config, users=self.users)

    def finalize(self):
        assert self.call(1, ("COMITY.FINALIZE",), within_ms=3000) == b":%d\r\n" % SUPPORTED.newest
        self.run(1500)


def call(cluster, text):
    return cluster.call(1, tuple(text.split()), within_ms=4000)


@pytest.fixture
def new_names(monkeypatch):
    """Pretend that the previous release lacks a command and a type."""
    for name in ("hsetex", "@json"):
        assert name in rule_formats._FORMAT_BY_NAME
        monkeypatch.setitem(rule_formats._FORMAT_BY_NAME, name, SUPPORTED.newest)


@pytest.mark.usefixtures("new_names")
def test_rules_on_new_commands_are_rejected_until_finalize():
    cluster = UpgradedCluster()
    for rule in ("+hsetex", "-HSETEX", "(+get +hsetex)", "+hsetex|k", "+@json"):
        assert b"finalize" in call(cluster, f"ACL SETUSER app {rule}")
    assert call(cluster, "ACL SETUSER app +move -swapdb +sync +@hash +client|kill") == OK
    cluster.finalize()
    assert call(cluster, "ACL SETUSER app +hsetex") == OK


@pytest.mark.usefixtures("new_names")
def test_users_file_with_a_new_command_is_stored_only_after_finalize():
    cluster = UpgradedCluster({b"app": b"on nopass +hsetex"})
    assert b"finalize" in call(cluster, "ACL SETUSER other on")
    assert not cluster.hosts[1].metadata_group.catalogue.users
    assert any(event.startswith("users file is not stored") for _, event, _ in cluster.notes)
    cluster.finalize()
    assert b"app" in cluster.hosts[1].metadata_group.catalogue.users


def test_new_setting_is_rejected_until_finalize(monkeypatch):
    name = "comity-partial-notifications"  # Pretend that the previous release lacks it.
    monkeypatch.setitem(SETTINGS, name, SETTINGS[name]._replace(since=SUPPORTED.newest))
    cluster = UpgradedCluster()
    assert b"finalize" in call(cluster, "CONFIG SET timeout 5 comity-partial-notifications yes")
    assert call(cluster, "CONFIG SET timeout 5") == OK
    cluster.finalize()
    assert call(cluster, "CONFIG SET comity-partial-notifications yes") == OK


def test_script_on_a_follower_with_a_newer_format_than_its_leader_is_retried():
    cluster = UpgradedCluster()
    follower = cluster.leader % 3 + 1
    assert call(cluster, "HSET h f 1") == b":1\r\n"
    cluster.run(200)
    cluster.hosts[follower].context.format = SUPPORTED.newest
    turns = []

    def upgrade_the_leader_late(node, turn):
        turns.append(node)
        if len(turns) == 50:
            cluster.hosts[cluster.leader].context.format = SUPPORTED.newest

    cluster.turned = upgrade_the_leader_late
    client = cluster.connect(follower)
    cluster.send(follower, client, ("EVAL", "return redis.call('HSETEX', 'h', 'FIELDS', 1, 'f', 2)", 1, "h"))
    cluster.run(500)
    assert cluster.received(follower, client) == b":1\r\n"
    assert call(cluster, "HGET h f") == b"$1\r\n2\r\n"


@pytest.mark.slow
@pytest.mark.parametrize(("stored", "value"), [("70", b"70"), ("soon", b"5000")])
def test_setting_stored_under_an_alias_applies_until_it_is_set_or_reset(stored, value):
    cluster = settled_cluster(Cluster(1))
    metadata = cluster.hosts[1].metadata_group
    settings = {"lua-time-limit": stored}
    metadata.propose(msgspec.structs.replace(metadata.catalogue, settings=settings), lambda _: None)
    cluster.run(200)
    assert call(cluster, "CONFIG GET busy-reply-threshold").endswith(b"\r\n%b\r\n" % value)
    assert call(cluster, "CONFIG SET busy-reply-threshold 90") == OK
    assert metadata.catalogue.settings == {"busy-reply-threshold": "90"}
    assert call(cluster, "CONFIG UNDO 1") == OK
    assert metadata.catalogue.settings == settings
    assert call(cluster, "CONFIG RESET 0 lua-time-limit") == OK
    assert not metadata.catalogue.settings
