"""A real node's scrub finds damage that its caches hide, and remembers its results across a restart."""

import json

import pytest
from tests.support.real_nodes import running_node
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def status_of(node):
    return json.loads(node.call("COMITY.SCRUB", "STATUS"))


def scrub(node):
    assert node.call("COMITY.SCRUB", "START") == b"OK"
    until("the scrub has ended", lambda: not status_of(node)["is_verifying"])
    return status_of(node)


def test_flipped_byte_in_the_open_wal_segment_is_found(tmp_path):
    with running_node(tmp_path) as node:
        node.start().ready()
        assert node.call("SET", "key", "a value to damage") == b"OK"
        first = scrub(node)
        assert (first["damage"], first["verified_bytes"]) == ([], first["total_bytes"])
        assert node.stop() == 0
        node.start().ready()
        assert status_of(node)["verified_ms"] == first["verified_ms"] > 0

        assert node.call("SET", "key", "another value") == b"OK"
        assert scrub(node)["damage"] == []
        segment = max((node.data / "wal").iterdir())
        with segment.open("r+b") as file:
            file.seek(segment.read_bytes().index(b"another value"))
            file.write(b"A")
        assert [(each["kind"], each["name"]) for each in scrub(node)["damage"]] == [("wal", segment.name)]
