"""The chaos workload on one redis-server: it passes with an append-only file and finds lost writes without
one.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.waiting import until

from comity.chaos.accounting import account_for_writes
from comity.chaos.ports import free_ports
from comity.chaos.scenario import Workload
from comity.checkers.history import Outcome
from comity.checkers.inputs import read_history
from comity.ops.processes import ServerProcess

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="needs redis-server")


class RedisServer:
    """redis-server on a free port, with or without an append-only file."""

    def __init__(self, directory: Path, append_only: bool) -> None:
        self.port = free_ports(1)[0]
        command = ["redis-server", "--port", str(self.port), "--dir", str(directory), "--save", ""]
        command += ["--appendonly", "yes" if append_only else "no", "--enable-debug-command", "yes"]
        command += ["--appendfsync", "always"]  # With `everysec`, a slow fsync postpones writes to the file.
        self.process = ServerProcess("redis-server", command, directory / "log")
        self.start()

    def start(self) -> None:
        self.process.start()
        until("redis-server", lambda: "Ready to accept" in self.process.output())


@pytest.fixture
def durable(tmp_path: Path) -> Iterator[RedisServer]:
    server = RedisServer(tmp_path, append_only=True)
    yield server
    server.process.kill()


@pytest.fixture
def volatile(tmp_path: Path) -> Iterator[RedisServer]:
    server = RedisServer(tmp_path, append_only=False)
    yield server
    server.process.kill()


def run(
    server: RedisServer, operations: int, history_file: Path | None = None, restart: bool = False
) -> Workload:
    addresses = [("127.0.0.1", server.port)]
    with Workload(addresses, clients=8, rate=2000.0, seed=1, history_file=history_file) as trial:
        trial.start()
        until("operations", lambda: trial.counts[Outcome.OK] > operations)
        if restart:
            server.process.kill()
            trial.record_fault("kill", "redis-server")
            # An idle client would reconnect to the restarted server without an error.
            until("an operation of unknown outcome", lambda: trial.counts[Outcome.INFO])
            server.start()
            seen = trial.counts[Outcome.OK]
            until("operations", lambda: trial.counts[Outcome.OK] > seen + operations)
        trial.finish()
        trial.read_everything()
    return trial


def test_durable_server_keeps_every_acknowledged_write_after_sigkill(
    durable: RedisServer, tmp_path: Path
) -> None:
    trial = run(durable, 600, history_file=tmp_path / "history.jsonl", restart=True)
    account = account_for_writes(trial.history(), trial.final_values)
    assert account.problems == ()
    assert account.acknowledged > 500
    assert not trial.unexpected_errors()
    written = read_history(tmp_path / "history.jsonl")
    assert written.outcomes() == trial.history().outcomes()


def test_volatile_server_is_reported_for_lost_writes(volatile: RedisServer) -> None:
    trial = run(volatile, 300, restart=True)
    problems = account_for_writes(trial.history(), trial.final_values).problems
    assert any("was acknowledged, but the final read found no key" in line for line in problems)
