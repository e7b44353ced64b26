"""Data directories as earlier versions left them: every later one opens them."""

from __future__ import annotations

import tarfile
from pathlib import Path

import pytest
from tests.support.real_nodes import running_node
from tests.support.waiting import until

from comity.formats.versions import FIRST, SUPPORTED

KEPT = Path(__file__).parent / "data"


@pytest.mark.slow
def test_what_a_killed_node_left_in_format_1_is_all_there(tmp_path: Path) -> None:
    """A part of the data was in its state, another in its log only."""
    with running_node(tmp_path) as node:
        with tarfile.open(KEPT / "format-1.tar.xz") as kept:
            kept.extractall(node.data, filter="data")
        for written in (FIRST, SUPPORTED.newest):
            node.start().ready()
            assert (node.status() or {}).get("format") == written
            assert node.call("COMITY.FINALIZE") == SUPPORTED.newest
            until("the newest format", lambda: (node.status() or {}).get("format") == SUPPORTED.newest)
            assert node.call("MGET", "flushed", "expires", "logged") == [b"3", b"4", b"5"]
            assert node.call("PEXPIRETIME", "expires") == 4102444800000
            for key, value in (("registers:a", b"1"), ("registers:b", b"6"), ("sets:a", b"2")):
                assert node.call("GET", key) == value
            assert node.call("CLIENT", "ONCE", "me", "2", "INCR", "counted") == 2
            assert node.stop() == 0
