"""SAVE, BGSAVE, SYNC and their relatives, with a stand-in for the export process."""

import asyncio

import pytest
from tests.support import memory_cluster

from comity.node.assemble import DriverHooks
from comity.node.runtime.messages.backup import EXPORT_RUN, GetCatalogue, Progress, encode
from comity.node.runtime.messages.export import Captured, Continue, Outcome, Output, Request, Size
from comity.observe.log import level_of
from comity.server.export_processes import ExportProcesses


class Launcher:
    """Records what the node sends to its export process, and lets a test speak for the process."""

    saved_s = 0

    def __init__(self, directory):
        self.directory, self.sent, self.is_stopped = directory, [], False

    def launch(self, receive):
        self.receive, self.is_stopped = receive, False
        return self

    def send(self, message):
        self.sent.append(message)

    def stop(self):
        self.is_stopped = True


class Node:
    """One client of node 1."""

    def __init__(self, monkeypatch, directory="/exports", count=1):
        self.launcher = Launcher(directory)
        hooks = DriverHooks(export_launcher=self.launcher)
        monkeypatch.setattr(memory_cluster.Cluster, "hooks", lambda self, node: hooks)
        self.cluster = memory_cluster.Cluster(count)
        self.cluster.elect()
        self.cluster.run(200)
        self.connection = self.cluster.connect(1)

    def ask(self, *commands):
        self.cluster.send(1, self.connection, *(tuple(each.split()) for each in commands))
        self.cluster.run(20)
        return self.cluster.received(1, self.connection)

    def report(self, *messages):
        for message in messages:
            self.launcher.receive(message)
            self.cluster.turn(1)
        return self.cluster.received(1, self.connection)


@pytest.fixture
def node(monkeypatch):
    return Node(monkeypatch)


def test_save_without_a_directory_fails_and_lastsave_stands_still(monkeypatch):
    node = Node(monkeypatch, directory="")
    before = node.ask("LASTSAVE")
    node.cluster.run(1100)
    for command in ("SAVE", "BGSAVE", "BGSAVE SCHEDULE"):
        assert node.ask(command).startswith(b"-ERR no file was written")
    assert node.ask("LASTSAVE") == before
    assert not node.launcher.sent


def test_lastsave_advances_only_when_a_save_succeeds(node):
    before = node.ask("LASTSAVE")
    node.cluster.run(1100)
    assert node.ask("SAVE") == b""
    assert b"already in progress" in node.cluster.call(1, ("BGSAVE",))
    assert node.report(Outcome("no space")) == b"-ERR the save failed: no space\r\n"
    assert node.ask("LASTSAVE") == before
    assert b"rdb_last_bgsave_status:err" in node.ask("INFO persistence")
    assert b"rdb_bgsave_in_progress:1" in node.ask("BGSAVE", "INFO persistence")
    node.report(Outcome())
    assert node.ask("LASTSAVE") > before
    assert b"rdb_last_bgsave_status:ok" in node.ask("INFO persistence")


@pytest.mark.slow
def test_save_that_a_shutdown_stops_is_logged_as_cancelled_and_not_as_an_error(node):
    async def launch_and_close():
        messages, processes = [], ExportProcesses("", lambda event: event())
        processes.launch(messages.append)
        await processes.close()
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
        return messages

    node.ask("BGSAVE")
    node.report(*asyncio.run(launch_and_close()))
    events = [event for _, event, _ in node.cluster.notes if event.startswith("export")]
    assert [(event, level_of(event)) for event in events] == [("export cancelled", "info")]


def test_clients_can_read_but_not_set_the_directory(node):
    assert b"/exports" in node.ask("CONFIG GET dir")
    assert b"immutable" in node.ask("CONFIG SET dir /other")
    assert b"immutable" in node.ask("CONFIG SET dbfilename other")


def test_sync_sends_newlines_then_the_size_and_the_file(node):
    node.ask("SYNC")
    node.cluster.run(1100)
    assert node.launcher.sent[0].announces_size
    assert node.report(Size(4), Output(b"ab"), Output(b"cd"), Outcome()) == b"\n$4\r\nabcd"
    assert node.cluster.hosts[1].clients.connections[node.connection].closing


@pytest.mark.parametrize("error", ["", "no space"])
def test_end_mark_follows_only_a_complete_file(node, error):
    node.ask("REPLCONF capa eof rdb-only 1", "PSYNC ? -1")
    status, header, rest = node.report(Output(b"ab"), Outcome(error)).split(b"\r\n")
    assert status.startswith(b"+FULLRESYNC ")
    assert len(header) == len(b"$EOF:") + 40
    assert rest == (b"ab" if error else b"ab" + header[5:])


def test_sync_waits_for_a_slow_client_and_stops_when_it_disconnects(node):
    client_input = node.cluster.hosts[1].client_input
    node.ask("SYNC")
    client_input.on_writable(node.connection, False)
    node.report(Size(9), Output(b"ab"))
    node.cluster.run(30)
    assert Continue() not in node.launcher.sent
    client_input.on_writable(node.connection, True)
    node.cluster.run(30)
    assert node.launcher.sent.count(Continue()) == 1
    client_input.on_disconnect(node.connection)
    node.cluster.run(30)
    assert node.launcher.is_stopped


@pytest.mark.parametrize(
    "commands", [["REPLICAOF host 1"], ["PSYNC ? -1", "SYNC"], ["REPLCONF listening-port 1", "SYNC"]]
)
def test_replication_is_rejected_with_the_alternatives(node, commands):
    last = node.ask(*commands).splitlines()[-1]
    assert b"comity import" in last
    assert b"comity export" in last
    assert not node.launcher.sent


@pytest.mark.parametrize("rules", ["+@all ~app:*", "+@all ~* db=0", "+@all -@dangerous ~*"])
def test_sync_needs_the_command_and_every_key_of_every_database(node, rules):
    assert node.ask(f"ACL SETUSER u on nopass {rules}") + node.ask("AUTH u x") == b"+OK\r\n" * 2
    assert node.ask("SYNC").startswith(b"-NOPERM")


def test_requests_are_relayed_to_a_peer_until_the_capture_ends(monkeypatch):
    node = Node(monkeypatch, count=3)
    readers = node.cluster.hosts[2].context.backup_buffers.readers
    node.ask("BGSAVE")
    node.report(Request(2, 7, encode(GetCatalogue(EXPORT_RUN, 0, {}, Progress()))))
    response = node.launcher.sent[-1]
    assert (response.node, response.sequence, response.error, len(readers)) == (2, 7, "", 1)
    node.report(Captured())
    assert not readers
