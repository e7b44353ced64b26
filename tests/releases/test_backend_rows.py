"""Today's code opens the rows that earlier versions stored in an external backend. See fixtures/README.md."""

import json
from base64 import b64decode
from hashlib import sha1
from pathlib import Path

import pytest
from tests.releases.old_sources import LAST, SECOND
from tests.support.backend_cluster import ENGINE, BackendCluster
from tests.support.shared_processes import SharedProcesses
from tests.support.tiers import soak_except

from comity.keyspaces.backends.datasets import MESSAGES_PREFIX
from comity.node.groups.external.layout import DIVIDED
from comity.protocols.engine.contract import Row
from comity.store.old_formats import WITH_SPARED_KEYSPACES

FIXTURES = {path.stem: json.loads(path.read_text()) for path in Path(__file__).parent.glob("backends/*.json")}
UNDONE_CHANGES = [
    *("RPUSH far:list new", "RPOP far:list", "SADD far:set new", "SREM far:set new"),
    *("ZADD far:zset 0 new", "ZREM far:zset new", "HSET far:hash new v", "HDEL far:hash new"),
    "XADD far:stream * f v",
]


def areas_of(name):
    return {bytes.fromhex(place)[:1] for place in FIXTURES[name]["rows"]}


def test_fixtures_have_whole_values_and_every_area_of_their_format():
    assert areas_of("109c340b") == {b"k"}
    assert areas_of("format-12") >= {bytes([area]) for area in b"ijkmnoprt"}
    assert areas_of("format-13") >= {bytes([area]) for area in b"dijkmnopqrt"}


def rows_of(fixture):
    rows = [Row(bytes.fromhex(place), b64decode(value), 1) for place, value in fixture["rows"].items()]
    return {row.place: row for row in rows}


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(FIXTURES))
def test_rows_are_attached_without_their_cluster(name):
    fixture, cluster = FIXTURES[name], BackendCluster(1)
    cluster.elect()
    cluster.run(500)
    cluster.hosts[1].context.random_bytes(10_000)  # It would draw the IDs of the fixture's cluster.
    cluster.foreign.fences["old"], cluster.foreign.rows["old"] = 1, rows_of(fixture)
    cluster.foreign.version += 1
    cluster.migrate("ATTACH far URL simulated://engine" + (" ID old" if fixture["format"] < 13 else ""))
    if fixture["format"] < WITH_SPARED_KEYSPACES:  # Every flush spares rows that have no mark.
        assert cluster.pipe("FLUSHALL") == b"+OK\r\n"
    assert {command: cluster.pipe(command).decode() for command in fixture["replies"]} == fixture["replies"]


@pytest.mark.slow
@pytest.mark.parametrize("name", soak_except(sorted(FIXTURES), SECOND, "format-12", LAST))
def test_rows_are_read_changed_and_migrated(name):
    fixture = FIXTURES[name]
    cluster = BackendCluster(1)
    cluster.elect()
    cluster.run(500)
    cluster.hosts[1].context.random_bytes(10_000)
    cluster.migrate(f"CREATE far {ENGINE}")
    cluster.rows.update(rows_of(fixture))
    cluster.foreign.version += 1

    def assert_replies():
        assert {command: cluster.pipe(command).decode() for command in fixture["replies"]} == fixture[
            "replies"
        ]

    assert_replies()
    assert b"\n-" not in cluster.pipe("PING", *UNDONE_CHANGES)
    assert_replies()
    assert sum(place.startswith(DIVIDED) for place in cluster.rows) == 5
    cluster.migrate("ALTER far REPLICATION raft")
    assert_replies()


@pytest.mark.slow
@pytest.mark.parametrize(
    "path", sorted(Path(__file__).parent.glob("scripts/*.json")), ids=lambda path: path.stem
)
def test_stored_scripts_are_listed_and_run(path):
    fixture = json.loads(path.read_text())
    world = SharedProcesses()
    rows = [Row(bytes.fromhex(place), bytes.fromhex(value), 1) for place, value in fixture["rows"].items()]
    world.engine.rows[MESSAGES_PREFIX + next(iter(world.spaces))] = {row.place: row for row in rows}
    shas = [sha1(text).hexdigest() for text in (b"return 1", b"return 2")]
    client = world.start()[0].client(("SCRIPT", "EXISTS", *shas), *[("EVALSHA", sha, 0) for sha in shas])
    world.wait(lambda: len(client.replies) == 3)
    assert client.replies == [[1, 1], 1, 2]
