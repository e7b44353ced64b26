"""What nodes may store before the upgrade to format 9 is finalized, and what they make of older data."""

from __future__ import annotations

import msgspec
import pytest
from tests.support.backup_cluster import BackupHarness
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.backup.idle import IdleAwarePacker
from comity.formats.versions import FIRST, SUPPORTED, WITH_DATABASES, WITH_ENTRY_FORMATS, Formats
from comity.security.names import ALL_ACL_NAMES
from comity.security.rule_formats import COMMANDS_SINCE_FORMAT_9
from comity.store.command_table import TABLE

OK = b"+OK\r\n"


class UpgradedCluster(Cluster):
    """A cluster of format 8 whose nodes have restarted with support for format 9, and with `users`."""

    def __init__(self, users=None):
        self.users = {}
        super().__init__(3, formats=Formats(FIRST, WITH_ENTRY_FORMATS))
        self.elect()
        self.run(1000)
        self.formats, self.users = SUPPORTED, users or {}
        for node in (1, 2, 3):
            self.kill(node)
            self.start(node)
        self.leader = self.elect()
        self.run(1500)
        assert self.hosts[1].context.format == WITH_ENTRY_FORMATS

    def configured(self, config):
        return msgspec.structs.replace(config, users=self.users)

    def finalize(self):
        assert self.call(1, ("COMITY.FINALIZE",), within_ms=3000) == b":%d\r\n" % SUPPORTED.newest
        self.run(1500)


def call(cluster, text):
    return cluster.call(1, tuple(text.split()), within_ms=4000)


def test_every_command_of_format_9_is_listed_for_acl_rules():
    names = {each.name.decode().lower() for each in TABLE.values() if each.min_format == WITH_DATABASES}
    known_to_the_release = {"move", "swapdb", "sync", "psync", "replconf", "pfdebug", "pfselftest"}
    assert names & ALL_ACL_NAMES - known_to_the_release <= COMMANDS_SINCE_FORMAT_9 <= ALL_ACL_NAMES


def test_rules_on_new_commands_are_rejected_until_finalize():
    cluster = UpgradedCluster()
    for rule in ("+hsetex", "-DELEX", "(+get +xdelex)", "+digest|k", "+comity.scope", "db=1"):
        assert b"finalize" in call(cluster, f"ACL SETUSER app {rule}")
    assert call(cluster, "ACL SETUSER app +move -swapdb +sync +@hash +client|kill") == OK
    cluster.finalize()
    assert call(cluster, "ACL SETUSER app +hsetex") == OK


def test_users_file_with_a_new_command_is_stored_only_after_finalize():
    cluster = UpgradedCluster({b"app": b"on nopass +hsetex"})
    assert b"finalize" in call(cluster, "ACL SETUSER other on")
    assert not cluster.hosts[1].metadata_group.catalogue.users
    assert any(event.startswith("users file is not stored") for _, event, _ in cluster.notes)
    cluster.finalize()
    assert b"app" in cluster.hosts[1].metadata_group.catalogue.users


def test_script_limit_above_a_minute_is_rejected_until_finalize():
    cluster = UpgradedCluster()
    for command in ("SET", "SETON 1"):
        assert b"finalize" in call(cluster, f"CONFIG {command} comity-script-milliseconds 60001")
        assert call(cluster, f"CONFIG {command} comity-script-milliseconds 60000") == OK
    assert call(cluster, "CONFIG RESET 0 comity-script-milliseconds") == OK
    cluster.finalize()
    assert call(cluster, "CONFIG SET comity-script-milliseconds 60001") == OK


def test_script_on_a_follower_with_a_newer_format_than_its_leader_is_retried():
    cluster = UpgradedCluster()
    follower = cluster.leader % 3 + 1
    assert call(cluster, "HSET h f 1") == b":1\r\n"
    cluster.run(200)
    cluster.hosts[follower].context.format = WITH_DATABASES
    turns = []

    def upgrade_the_leader_late(node, turn):
        turns.append(node)
        if len(turns) == 50:
            cluster.hosts[cluster.leader].context.format = WITH_DATABASES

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


@pytest.mark.slow
def test_running_backup_keeps_the_old_format_and_stores_idle_points_until_finalization():
    cluster = UpgradedCluster()
    backup = BackupHarness(cluster, packer=IdleAwarePacker)
    names = [backup.moment() for _ in range(6)]
    assert len(set(names)) == 6
    assert not any(name.idle_until_ms for name in names)
    assert backup.archive.read_pack(names[-1]).format == WITH_ENTRY_FORMATS
    assert not backup.taker.packer.allows_bundles_and_idle_periods

    cluster.finalize()
    names = [backup.moment() for _ in range(6)]
    assert names[-1] == names[-2]
    assert backup.archive.read_pack(names[-1]).format == SUPPORTED.newest
