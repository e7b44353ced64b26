"""An in-memory cluster whose calls to the simulated external backend a test can delay."""

from __future__ import annotations

import json
from typing import Any

from tests.support.memory_cluster import Cluster

from comity.node.runtime.turn import EngineCall
from comity.protocols.engine.contract import Row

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

    def ask(self, args: str, node: int = 1) -> bytes:
        return self.call(node, tuple(args.split()), within_ms=6000)

    def change(self, args: str) -> dict[str, Any]:
        self.ask(f"KEYSPACE {args}")
        self.run(1500)
        found: dict[str, Any] = json.loads(self.ask("KEYSPACE INFO far").partition(b"\r\n")[2])
        return found

    @property
    def rows(self) -> dict[bytes, Row]:
        return self.foreign.rows.setdefault(
            self.hosts[1].metadata_group.catalogue.groups_of("far")[0].space, {}
        )
