"""An in-memory node with a backup behind a socket, for the commands that restore into a running cluster."""

import socketserver
import threading
from contextlib import contextmanager, nullcontext, suppress
from itertools import count
from unittest.mock import patch

from tests.support.backed_up_events import backed_up
from tests.support.cli_output import output_of
from tests.support.replies import INCOMPLETE, ReplyParser, parse_replies

from comity.node.runtime.messages.backup import CLUSTER_ID_SETTING
from comity.ops.restore import restore
from comity.ops.restore import undo as undo_module
from comity.ops.transfer.target import Target


def no_bar(_label):
    return nullcontext(lambda *_: None)


class Relay(socketserver.BaseRequestHandler):
    """Passes the commands of one socket to the node."""

    def handle(self):
        cluster, lock, parser = self.server.backup.cluster, self.server.lock, ReplyParser()
        with lock:
            connection = cluster.connect(1)
        with suppress(OSError):
            while data := self.request.recv(1 << 16):
                parser.feed(data)
                commands, replies = list(iter(parser.take, INCOMPLETE)), b""
                with lock:
                    cluster.send(1, connection, *map(tuple, commands))
                    for _ in range(10_000):
                        cluster.run(1)
                        replies += cluster.received(1, connection)
                        if len(parse_replies(replies)) >= len(commands):
                            break
                self.request.sendall(replies)
        with lock:
            cluster.hosts[1].client_input.on_disconnect(connection)


class Operator(socketserver.ThreadingTCPServer):
    """A node with a backup, and the commands of its operator."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Relay)
        self.url, self.lock = f"127.0.0.1:{self.server_address[1]}", threading.Lock()
        self.backup, self.client = backed_up(f"CONFIG SET {CLUSTER_ID_SETTING} cluster")

    def run(self, *commands):
        """Return the reply to the last command."""
        with self.lock:
            replies = self.client.pipeline(*commands)
        assert [isinstance(each, str) for each in replies] == [False] * len(commands), replies
        return replies[-1]

    def event(self, *commands) -> int:
        """Run commands, and return the event of the last one once the backup has it."""
        self.run("PING", *commands[:-1])
        with self.lock:
            self.client.send(commands[-1])
            self.backup.moment()
            assert self.client.receive() == [b"OK"]
            self.backup.moment()
            return self.backup.cluster.events()[-1].number

    def undo(self, event: int, *options, code: int = 0) -> str:
        return output_of("restore", "file:///unused", "--before", event, "--yes", *options, code=code)

    def plan(self, event: int, *selected):
        return undo_module.plan_undo(self.url, "", "", event, selected, no_bar)


@contextmanager
def operated(monkeypatch):
    with Operator() as server:
        addresses = {1: {"redis": server.url, "peer": "", "admin": ""}}
        monkeypatch.setattr(type(server.backup.cluster.hosts[1].peers), "addresses", lambda _: addresses)
        monkeypatch.setenv("COMITY_URL", server.url)
        monkeypatch.setattr(undo_module, "archive_at", lambda *_: server.backup.archive)
        monkeypatch.setattr(restore, "archive_at", lambda *_: server.backup.archive)
        monkeypatch.setattr(undo_module, "_await_upload", lambda *_: None)
        monkeypatch.setattr(undo_module, "SETTLE_S", 0)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server
        server.shutdown()


def before_call(method: str, number: int, action):
    """Return a patch that runs `action` before a call of the bulk writer, once its writes are done."""
    original, calls = getattr(Target, method), count(1)

    def replacement(target, *args):
        if next(calls) == number:
            target.flush()
            action()
        return original(target, *args)

    return patch.object(Target, method, replacement)
