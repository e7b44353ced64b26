"""Today's code opens the rows that earlier versions stored in an external backend. See fixtures/README.md."""

import json
from base64 import b64decode
from pathlib import Path

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster

from comity.formats.versions import SUPPORTED, Formats
from comity.node.groups.external.layout import DIVIDED
from comity.protocols.engine.contract import Row

FIXTURES = {path.stem: json.loads(path.read_text()) for path in Path(__file__).parent.glob("backends/*.json")}
UNDONE_CHANGES = [
    *("RPUSH far:list new", "RPOP far:list", "SADD far:set new", "SREM far:set new"),
    *("ZADD far:zset 0 new", "ZREM far:zset new", "HSET far:hash new v", "HDEL far:hash new"),
    "XADD far:stream * f v",
]


def areas_of(name):
    return {bytes.fromhex(place)[:1] for place in FIXTURES[name]["rows"]}


def test_fixtures_have_whole_values_and_every_area_of_format_12():
    assert areas_of("109c340b") == {b"k"}
    assert areas_of("format-12") >= {bytes([area]) for area in b"ijkmnoprt"}


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(FIXTURES))
def test_rows_are_read_changed_and_migrated(name):
    fixture = FIXTURES[name]
    cluster = BackendCluster(1, formats=Formats(SUPPORTED.oldest, fixture["format"]))
    cluster.elect()
    cluster.run(500)
    cluster.migrate(f"CREATE far {ENGINE}")
    for place, value in fixture["rows"].items():
        cluster.rows[bytes.fromhex(place)] = Row(bytes.fromhex(place), b64decode(value), 1)
    cluster.foreign.version += 1

    def assert_replies():
        assert {command: cluster.pipe(command).decode() for command in fixture["replies"]} == fixture[
            "replies"
        ]

    def change_and_count_divided_keys():
        assert_replies()
        assert b"\n-" not in cluster.pipe("PING", *UNDONE_CHANGES)
        assert_replies()
        return sum(place.startswith(DIVIDED) for place in cluster.rows)

    if fixture["format"] < 12:
        assert change_and_count_divided_keys() == 0
        cluster.finalize()
    assert change_and_count_divided_keys() == 5
    cluster.migrate("ALTER far REPLICATION raft")
    assert_replies()
