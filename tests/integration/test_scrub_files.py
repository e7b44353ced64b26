"""A real node's scrub finds damage that its caches hide, and remembers its results across a restart."""

import json
import os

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


def test_damaged_identity_and_key_files_are_restored(tmp_path):
    (tmp_path / "master").write_text("ab" * 32)
    with running_node(tmp_path, encryption_key=f"file:{tmp_path / 'master'}") as node:
        node.start().ready()
        intact = {path: path.read_bytes() for path in (node.data / "identity.json", node.data / "keys.json")}
        for path, data in intact.items():
            before = path.stat()
            path.write_bytes(data[:20] + bytes([data[20] ^ 1]) + data[21:])
            os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        verified_ms = scrub(node)["verified_ms"]
        assert {path: path.read_bytes() for path in intact} == intact

        (identity := node.data / "identity.json").unlink()
        identity.mkdir()
        node.call("COMITY.SCRUB", "START")
        until("the failure is logged", lambda: "scrub interrupted" in node.output())
        assert status_of(node)["verified_ms"] == verified_ms
        identity.rmdir()
        scrub(node)
        assert identity.read_bytes() == intact[identity]
        assert "file restored" in node.output()
