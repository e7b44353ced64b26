"""What listing and reclaiming need from the replica of a leaderless keyspace."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from comity.node.clients.connection import CommandGroup
from comity.node.clients.manager import ClientManager
from comity.node.groups.base import GroupGuarantees
from comity.node.groups.disk_jobs import StorageJobs
from comity.node.runtime.context import NodeContext
from comity.replica import KeyedCore, KeyedProtocol, KeyOperation, Outcome
from comity.store.keyed_store import KeyedStore
from comity.store.semantics import Semantics


class KeyedReplica(Protocol):
    """Implemented by `Registers`, which documents the members."""

    context: NodeContext
    clients: ClientManager
    jobs: StorageJobs
    number: int
    key: int
    core: KeyedCore
    machine: KeyedStore
    semantics: Semantics
    protocol: KeyedProtocol
    guarantees: GroupGuarantees

    def ask(self, operation: KeyOperation, then: Callable[[Outcome], None]) -> int: ...

    def catch_up(self, run: CommandGroup, then: Callable[[Outcome], None]) -> int: ...

    def abandon(self, request: int) -> None: ...

    def error_of(self, outcome: Outcome) -> bytes: ...
