"""Embedded peers and a server on old data: nothing changes until all members run this version."""

import threading
from contextlib import ExitStack, closing
from pathlib import Path
from socketserver import BaseRequestHandler, TCPServer

import pytest
import redis
from tests.support.old_logs import command_entry, segment
from tests.support.real_nodes import running_node
from tests.support.waiting import until

import comity
from comity.chaos.ports import free_ports
from comity.formats.wal import segment_name
from comity.server.disk.datadir import Bootstrap, DataDirectory
from comity.server.errors import StartError
from comity.server.listener import split_address
from comity.store.engines.rocksdb import RocksEngine


def write_old_directory(path: Path, node: int, peers: dict[int, str]) -> None:
    members = ",".join(f"{number}={address}/" for number, address in peers.items())
    with closing(DataDirectory(str(path), "comity", node, Bootstrap(members, joining=False))) as directory:
        RocksEngine(directory.state_path).close()
        for name, data in segment(9, [command_entry(1, ("SET", "a", "old"))]).items():
            Path(directory.wal_path, name).write_bytes(data)
        Path(directory.wal_path, segment_name(2)).touch()  # The start removes such a torn segment.


def contents(path: Path) -> dict[Path, bytes | bool]:
    return {each: each.is_dir() or each.read_bytes() for each in path.rglob("*")}


@pytest.fixture
def peers(tmp_path):
    found = {node: f"127.0.0.1:{port}" for node, port in enumerate(free_ports(3), 1)}
    for node in found:
        write_old_directory(tmp_path / f"node-{node}", node, found)
    return found


def waits_for_node_3(store) -> bool:
    return "waits for node 3 (unreachable)" in store.node.waiting.reason


def test_embedded_peers_can_be_closed_unchanged_and_raise_their_data_once_all_have_met(tmp_path, peers):
    def open_store(node):
        return comity.open(tmp_path / f"node-{node}", node=node, peers=peers)

    before = contents(tmp_path)
    with open_store(1) as first, open_store(2):
        until("node 1 has met node 2", lambda: waits_for_node_3(first))
    assert contents(tmp_path) == before
    with ExitStack() as stack:
        first = stack.enter_context(open_store(1))
        client = stack.enter_context(first.redis())
        others = [stack.enter_context(open_store(node)) for node in (2, 3)]
        until("all serve", lambda: not any(each.is_forming for each in (first, *others)))
        assert [client.get("a"), *(each.execute("GET", "a") for each in others)] == [b"old"] * 3


def test_store_without_peers_leaves_the_old_data_of_a_member_unchanged(tmp_path, peers):
    before = contents(tmp_path)
    with pytest.raises(StartError, match="start that cluster instead"):
        comity.open(tmp_path / "node-1")
    assert contents(tmp_path) == before


def test_server_says_what_to_do_and_goes_on_without_a_lost_member_once_that_is_confirmed(tmp_path, peers):
    members = ",".join(f"{node}={address}/" for node, address in peers.items())
    with (
        comity.open(tmp_path / "node-2", node=2, peers=peers) as second,
        running_node(tmp_path, peer=peers[1], members=members) as node,
    ):
        before = contents(node.data)
        node.start()
        until("node 1 has met node 2", lambda: "waits for node 3 (unreachable)" in node.output())
        with (
            redis.Redis(port=node.port) as client,
            pytest.raises(redis.ResponseError, match="Stop all members"),
        ):
            client.get("a")
        node.process.stop()
        assert node.process.exit_code == 0
        assert contents(node.data) == before
        node.flags["raise_format"] = True
        node.start()
        node.ready()
        until("node 2 has followed", lambda: not second.is_forming)
        assert second.execute("GET", "a") == b"old"


def test_member_of_the_first_release_is_named_as_earlier_and_blocks_a_confirmed_node(tmp_path, peers):
    class FirstRelease(BaseRequestHandler):
        def handle(self):
            self.request.recv(1024)
            self.request.sendall(b"the peer speaks version 2, this node 1; upgrade the older")

    members = ",".join(f"{node}={address}/" for node, address in peers.items())
    with (
        TCPServer(split_address(peers[2]), FirstRelease) as old,
        running_node(tmp_path, peer=peers[1], members=members, raise_format=True) as node,
    ):
        threading.Thread(target=old.serve_forever, args=(0.01,)).start()
        try:
            before = contents(node.data)
            node.start()
            until("node 1 has met node 2", lambda: "node 2 (runs an earlier version)" in node.output())
            assert node.stop() == 0
            assert contents(node.data) == before
        finally:
            old.shutdown()
