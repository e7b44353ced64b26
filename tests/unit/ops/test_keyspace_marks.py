"""The copy of a keyspace is spared by the flushes that have spared the original, in any format."""

import json
from functools import partial

import pytest
import redis
from msgspec.structs import replace
from tests.support.memory_client import OK, Client, started

from comity.keyspaces.spared import EARLIER_SETTING
from comity.ops.errors import CommandError
from comity.ops.follow.keyspaces import KeyspaceMirror
from comity.ops.follow.mirror import mirror_settings
from comity.ops.keyspace_creation import create_keyspace
from comity.store.old_formats import WITH_SPARED_KEYSPACES

pytestmark = pytest.mark.slow


def call(client, *words):
    reply = client(words)
    return redis.ResponseError(reply) if isinstance(reply, str) else reply


def mark_of(client, name):
    return json.loads(client(f"KEYSPACE INFO {name}"))["spared_from"]


@pytest.mark.parametrize("setting", ["no", "yes"])
def test_standby_of_a_backup_without_marks_spares_the_same_keyspaces(setting):
    primary, standby = Client(started(1)), Client(started(1))
    assert primary("KEYSPACE CREATE k") == OK
    catalogue, send = primary.cluster.hosts[1].metadata_group.catalogue, partial(call, standby)
    catalogue = replace(catalogue, format=WITH_SPARED_KEYSPACES - 1, settings={EARLIER_SETTING: setting})
    assert KeyspaceMirror(send).create_missing(catalogue) == []
    assert mirror_settings(send, catalogue, lambda _: True) == []
    assert mark_of(standby, "k") == ("all" if setting == "no" else "flushdb")


def test_tool_creates_a_spared_keyspace():
    client = Client(started(1))

    def send(*words):
        if (reply := client(words)) != OK:
            raise CommandError(reply, 1)

    create_keyspace(send, "k", mark="all")
    assert mark_of(client, "k") == "all"


def follower_of(standby):
    follower = Client(standby.cluster)
    assert follower.pipeline("COMITY.WRITES CLAIM token primary", "COMITY.WRITES FOLLOW token") == [OK, OK]
    return follower


def test_follower_that_knows_no_marks_leaves_a_finalized_standby_marked():
    """It resets each setting that the primary lacks, and creates keyspaces as the primary has."""
    standby = Client(started(1))
    assert standby("KEYSPACE CREATE old SPAREDFROM all") == OK
    commands = "CONFIG RESET 0 old:comity-spared-from", "KEYSPACE CREATE new", "KEYSPACE CREATE :db1"
    assert follower_of(standby).pipeline(*commands) == [OK] * 3
    assert [mark_of(standby, name) for name in ("old", "new", ":db1")] == ["all", "all", "none"]


def test_follower_copies_the_lack_of_a_mark():
    primary, standby = Client(started(1)), Client(started(1))
    assert primary.pipeline("KEYSPACE CREATE old", "KEYSPACE CREATE new") == [OK, OK]
    assert standby("KEYSPACE CREATE old SPAREDFROM all") == OK
    catalogue, send = primary.cluster.hosts[1].metadata_group.catalogue, partial(call, follower_of(standby))
    assert KeyspaceMirror(send).create_missing(catalogue) == []
    assert mark_of(standby, "new") == "none"
    assert mirror_settings(send, catalogue, lambda _: True) == []
    assert mark_of(standby, "old") == "none"
