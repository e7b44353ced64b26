"""The current version opens data directories written by earlier versions."""

import tarfile
from pathlib import Path

import pytest
from tests.support.real_nodes import running_node
from tests.support.waiting import until

from comity.formats.versions import SUPPORTED

KEPT = Path(__file__).parent / "data"


@pytest.mark.slow
def test_format_1_directory_of_killed_node_opens_with_all_data(tmp_path: Path) -> None:
    """In the fixture, some data is in the storage engine and some is only in the WAL."""
    with running_node(tmp_path) as node:
        with tarfile.open(KEPT / "format-1.tar.xz") as kept:
            kept.extractall(node.data, filter="data")
        for _ in range(2):
            node.start().ready()
            until("the newest format", lambda: (node.status() or {}).get("format") == SUPPORTED.newest)
            assert node.call("MGET", "flushed", "expires", "logged") == [b"3", b"4", b"5"]
            assert node.call("PEXPIRETIME", "expires") == 4102444800000
            for key, value in (("registers:a", b"1"), ("registers:b", b"6"), ("sets:a", b"2")):
                assert node.call("GET", key) == value
            assert node.call("CLIENT", "ONCE", "me", "2", "INCR", "counted") == 2
            assert node.stop() == 0
