"""Exports from a real node, through the command line and through the node's own process."""

import gzip
import os
import socket

import pytest
import uvloop
from tests.support.cli_output import run_cli
from tests.support.real_nodes import running_cluster

from comity.server.export_processes import ExportProcesses
from comity.store.rdb.crc64 import crc64


@pytest.mark.slow
def test_export_save_and_sync_each_produce_a_complete_file(tmp_path, capsys):
    exports = tmp_path / "exports"
    exports.mkdir()
    with running_cluster(tmp_path, export_dir=exports) as cluster:
        (node,) = cluster.all
        node.call("SET", "greeting", "hello")
        with socket.create_connection(("127.0.0.1", node.port), 60) as link, link.makefile("rb") as replies:
            link.sendall(b"SAVE\r\nSYNC\r\n")
            code, out, _ = run_cli(capsys, "export", str(exports / "cli.rdb"), f"--url=127.0.0.1:{node.port}")
            run_cli(capsys, "export", str(tmp_path / "cli.rdb.gz"), f"--url=127.0.0.1:{node.port}")
            assert replies.readline() == b"+OK\r\n"
            header, _, sent = replies.read().lstrip(b"\n").partition(b"\r\n")
    assert not code
    assert out.startswith("exported 1 key as of")
    assert header == b"$%d" % len(sent)
    assert sorted(each.name for each in exports.iterdir()) == ["cli.rdb", "dump.rdb"]
    unpacked = gzip.decompress((tmp_path / "cli.rdb.gz").read_bytes())
    for data in (sent, unpacked, *(each.read_bytes() for each in exports.iterdir())):
        assert data[:-8].endswith(b"\xfe\0\0\x08greeting\x05hello\xff")
        assert int.from_bytes(data[-8:], "little") == crc64(data[:-8])


@pytest.mark.parametrize("name", ["missing/dump.rdb", "."])
def test_export_to_an_unusable_path_is_rejected_before_connecting(tmp_path, capsys, name):
    code, _, err = run_cli(capsys, "export", str(tmp_path / name))
    assert code == 2
    assert str(tmp_path) in err


def test_export_process_starts_without_the_fork_handlers_that_hang_in_blas():
    forks, outcomes = [], []
    os.register_at_fork(before=lambda: forks.append(1))

    async def launch_and_stop():
        processes = ExportProcesses("", lambda event: event())
        processes.launch(outcomes.append)
        while not outcomes:
            await processes.close()

    uvloop.run(launch_and_stop())
    assert not forks
    assert "could not be started" not in repr(outcomes)
