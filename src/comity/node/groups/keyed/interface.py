"""The interface through which key listings and expiry use the replica of a leaderless group."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from comity.node.clients.connection import ClientRequest
from comity.node.clients.manager import ClientManager
from comity.node.groups.base import GroupGuarantees
from comity.node.groups.disk_jobs import StorageJobs
from comity.node.runtime.context import NodeContext
from comity.replica import KeyedCore, KeyedProtocol, KeyOperation, Outcome
from comity.store.keyed_store import KeyedStore
from comity.store.semantics import Semantics


class KeyedReplica(Protocol):
    """The part of `replica.KeyedReplica` that its helpers use. That class documents the members."""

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

    def execute_internal(self, operation: KeyOperation, then: Callable[[Outcome], None]) -> int: ...

    def catch_up(self, request: ClientRequest, then: Callable[[Outcome], None]) -> int: ...

    def abandon(self, request: int) -> None: ...

    def error_of(self, outcome: Outcome) -> bytes: ...
