"""An in-memory cluster whose calls to the simulated external backend a test can delay."""

import json
from collections.abc import Container
from typing import Any

from tests.support.memory_cluster import Cluster
from tests.support.queue_cluster import Queues

from comity.formats.versions import SUPPORTED
from comity.node.runtime.turn import EngineCall
from comity.protocols.engine.contract import DESCRIPTION, Claim, Row, Unavailable
from comity.protocols.engine.fairness import PAUSE_REQUEST
from comity.protocols.engine.receipts import RECEIPTS

ENGINE = "REPLICATION engine URL simulated://engine"


class BackendCluster(Cluster):
    delayed: list[EngineCall] | None = None
    """The backend calls of node 3 that are being delayed, or None if calls run immediately."""

    def call_backend(self, node: int, engine_call: EngineCall) -> None:
        if node == 3 and self.delayed is not None:
            self.delayed.append(engine_call)
        else:
            super().call_backend(node, engine_call)

    def release_calls(self) -> None:
        held, self.delayed = self.delayed or [], None
        for engine_call in held:
            self.call_backend(3, engine_call)
        self.turn(3)
        self.run(200)

    def step_calls(self) -> None:
        """Let the calls that are delayed now reach the backend, and a millisecond pass."""
        held, self.delayed = self.delayed or [], []
        for engine_call in held:
            super().call_backend(3, engine_call)
        self.turn(3)
        self.run(1)

    def pipe(self, *commands: str | tuple[bytes | str | int, ...], node: int = 1) -> bytes:
        """Send a pipeline on a new connection, and return all its replies."""
        connection, replies, end = self.connect(node), b"", b"$3\r\nend\r\n"
        split = [tuple(each.split()) if isinstance(each, str) else each for each in commands]
        self.send(node, connection, *split, ("ECHO", "end"))
        for _ in range(700):
            if (replies := replies + self.received(node, connection)).endswith(end):
                self.finish_with(node, connection)
                return replies.removesuffix(end)
            self.run(10)
        raise AssertionError(f"replies are missing after {replies[-200:]!r}")

    def migrate(self, args: str) -> None:
        """Send a KEYSPACE command, and wait until its migration has succeeded."""
        assert self.pipe(f"KEYSPACE {args}") == b"+OK\r\n"
        self.settle()
        assert not self.hosts[1].metadata_group.catalogue.errors

    def settle(self) -> None:
        """Wait until no migration is running."""
        for _ in range(500):
            catalogue = self.hosts[1].metadata_group.catalogue
            if not catalogue.migrations and not catalogue.desired:
                return
            self.run(20)
        raise AssertionError(f"a migration has not finished: {self.notes[-5:]}")

    def finalize(self) -> None:
        """Restart all nodes with the newest format, and activate it."""
        self.formats = SUPPORTED
        for node in list(self.hosts):
            self.kill(node)
            self.start(node)
        self.elect()
        self.run(500)
        assert self.ask("COMITY.FINALIZE") == b":%d\r\n" % SUPPORTED.newest

    def ask(self, args: str, node: int = 1) -> bytes:
        return self.call(node, tuple(args.split()), within_ms=6000)

    def change(self, args: str) -> dict[str, Any]:
        self.ask(f"KEYSPACE {args}")
        self.run(1500)
        found: dict[str, Any] = json.loads(self.ask("KEYSPACE INFO far").partition(b"\r\n")[2])
        return found

    @property
    def places(self) -> set[bytes]:
        """The keys of all rows but those that stay when all keys are deleted."""
        return {place for place in self.rows if not place.startswith((DESCRIPTION, RECEIPTS, PAUSE_REQUEST))}

    @property
    def rows(self) -> dict[bytes, Row]:
        return self.foreign.rows.setdefault(
            Claim.parse(self.hosts[1].metadata_group.catalogue.groups_of("far")[0].space).name, {}
        )


class BackendQueues(Queues):
    """The keyspace `q` in the simulated backend, with a gateway. `calls` has the node of each call."""

    def __init__(self, deadline_ms: int = 5000) -> None:
        self.calls: list[int] = []
        self.unreachable_from: Container[int] = ()
        super().__init__(1, ENGINE.removeprefix("REPLICATION "), deadline_ms)

    def call_backend(self, node: int, engine_call: EngineCall) -> None:
        self.calls.append(node)
        if node in self.unreachable_from:
            engine_call.failed(Unavailable("connection refused"))
        else:
            super().call_backend(node, engine_call)
