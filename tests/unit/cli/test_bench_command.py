"""`comity bench` against a fake server."""

import json
import socket
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator

import pytest
import typer
from tests.support.replies import ReplyParser
from typer.testing import CliRunner, Result

from comity.chaos.ports import free_ports
from comity.cli.bench import bench

app = typer.Typer()
app.command()(bench)


class Counting:
    """A fake server that counts commands and connections. It replies with an error to INCR and OK to the
    rest.
    """

    def __init__(self) -> None:
        self.commands: Counter[bytes] = Counter()
        self.keys: dict[bytes, set[bytes]] = defaultdict(set)
        self._commands_lock = threading.Lock()
        self.connections = 0
        self.goes_away = False
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            self.connections += 1
            threading.Thread(target=self._talk, args=(connection,), daemon=True).start()

    def _talk(self, connection: socket.socket) -> None:
        reader = ReplyParser()
        with connection:
            while data := connection.recv(65536):
                if self.goes_away:
                    return
                reader.feed(data)
                answers = b""
                for command in reader:
                    with self._commands_lock:
                        self.commands[command[0]] += 1
                        self.keys[command[0]].update(command[1::2])
                    answers += b"-ERR no\r\n" if command[0] == b"INCR" else b"+OK\r\n"
                connection.sendall(answers)

    def close(self) -> None:
        self._listener.close()


@pytest.fixture
def server() -> Iterator[Counting]:
    counting = Counting()
    yield counting
    counting.close()


def run(port: int, *arguments: str) -> Result:
    return CliRunner().invoke(app, ["--url", f"redis://127.0.0.1:{port}", *arguments])


def test_every_request_is_sent_and_counted(server: Counting) -> None:
    done = run(server.port, "--requests", "400", "--clients", "4", "--pipeline", "5", "--json")
    assert done.exit_code == 0
    measured = {one["test"]: one for one in json.loads(done.output)}
    assert server.commands.pop(b"DEL")
    assert server.commands == {b"CLIENT": 2 * 9, b"SET": 400, b"GET": 400}
    assert measured["set"]["requests"] == measured["get"]["requests"] == 400
    assert server.connections == 9
    assert 0 < measured["set"]["p50_ms"] <= measured["set"]["p99_ms"] <= measured["set"]["worst_ms"]


def test_each_run_has_keys_of_its_own_and_deletes_exactly_those(server: Counting) -> None:
    seen: set[bytes] = set()
    for _ in range(2):
        server.keys.clear()
        run(server.port, "--tests", "set,incr", "--requests", "1", "--clients", "1", "--keys", "1")
        assert server.keys[b"DEL"] == server.keys[b"SET"] | server.keys[b"INCR"]
        assert len(server.keys[b"DEL"] - seen) == 2
        seen |= server.keys[b"DEL"]


def test_errors_are_counted_and_exit_1(server: Counting) -> None:
    done = run(server.port, "--tests", "incr", "--requests", "30", "--clients", "3", "--json")
    assert done.exit_code == 1
    assert json.loads(done.output)[0]["errors"] == 30


def test_unreachable_or_disconnecting_server_exits_2(server: Counting) -> None:
    assert run(free_ports(1)[0]).exit_code == 2
    server.goes_away = True
    done = run(server.port, "--requests", "100")
    assert done.exit_code == 2
    assert "connection lost" in done.output


@pytest.mark.slow
def test_unknown_test_name_is_rejected(server: Counting) -> None:
    done = run(server.port, "--tests", "set,lpush")
    assert done.exit_code == 2
    assert "lpush" in done.output
