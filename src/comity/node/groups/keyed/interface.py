"""The interfaces through which the helpers of a leaderless replica use it."""

from collections.abc import Callable
from typing import Protocol

from comity.node.clients.command_info import CommandInfo
from comity.node.clients.manager import ClientManager
from comity.node.clients.request import ClientRequest
from comity.node.clients.session import Session
from comity.node.groups.base import GroupGuarantees
from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.keyed.requests import KeyedRequest, KeyedSubRequest
from comity.node.groups.keyed.write_throttle import WriteThrottle
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.context import NodeContext
from comity.node.runtime.deadlines import Deadlines
from comity.replica import KeyedCore, KeyedProtocol, KeyOperation, Outcome
from comity.store.leaderless.keyed_store import KeyedStore
from comity.store.leaderless.semantics import Semantics
from comity.store.machine.access_tracker import AccessTracker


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
    throttle: WriteThrottle

    def execute_internal(self, operation: KeyOperation, then: Callable[[Outcome], None]) -> int: ...

    def catch_up(self, request: ClientRequest, then: Callable[[Outcome], None]) -> int: ...

    def abandon(self, request: int) -> None: ...

    def error_of(self, outcome: Outcome) -> bytes: ...

    def older_siblings(self, cell: bytes) -> list[bytes]: ...


class DirectReplica(KeyedReplica, Protocol):
    """The further members that `DirectOperations` uses to record its requests like all others."""

    keyspace_name: str
    bounds: NodeLimits
    deadlines: Deadlines
    access_tracker: AccessTracker | None
    core_callbacks: dict[int, Callable[[Outcome], None]]
    pending_requests: dict[int, KeyedRequest]
    waiting_for_capacity: dict[int, KeyedRequest]
    large_reply_threshold: int
    last_write: int
    submitted_commands: int
    waiting_bytes: int

    def submit(self, request: ClientRequest) -> None: ...

    def accessed_bytes(self, key: bytes, info: CommandInfo, args: list[bytes]) -> int: ...

    def min_read_token(self) -> bytes: ...

    def on_outcome(self, request: int, part: KeyedSubRequest, outcome: Outcome) -> None: ...

    def extend_session(self, session: Session, token: bytes) -> None: ...
