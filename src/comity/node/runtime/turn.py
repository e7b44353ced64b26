"""The output of one event loop iteration: the I/O that a `Host` asks its driver to perform."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from comity.protocols.engine.contract import Engine, EngineError
from comity.security.chain import Line

Envelope = tuple[int, int, bytes | memoryview]
"""One message in a peer frame, as (group ID, kind, body). The body is opaque to the I/O driver."""


class WalWrite(msgspec.Struct, frozen=True, gc=False):
    """A request to append `data` to a WAL segment, sync it, and call `Host.on_wal_written(sequence)`.

    At most one is outstanding. If `creates` is true, the segment is new and its directory entry must be
    synced too. The segments in `removes` must be deleted only after this write is durable.
    """

    sequence: int
    segment: str
    data: bytes
    creates: bool
    removes: tuple[str, ...] = ()


@dataclass(slots=True, frozen=True)
class Job:
    """A disk operation of the storage engine.

    The I/O driver runs jobs off the event loop, one at a time and in order, and reports each with
    `Host.on_job_done`.
    """

    number: int
    kind: str
    run: Callable[[], None]


Checkpoint = Callable[[int, int], None]
"""Takes the bytes that a long task holds, and those that it will hold by its next checkpoint. It returns when
the task may continue.
"""


@dataclass(slots=True, frozen=True)
class LongTask:
    """A function in `Turn.tasks` that may take seconds, and so must not delay the others.

    The I/O driver may suspend it whenever it calls its `Checkpoint`, which it should every few milliseconds.
    """

    run: Callable[[Checkpoint], object]
    client: int = 0
    """The ID of the client whose share of time it uses. With 0, it has a share of its own."""
    first_bytes: int = 0
    """The memory that it takes before its first checkpoint."""
    is_unwanted: Callable[[], bool] = bool
    """Returns whether it would end at once if it were continued."""

    def __call__(self) -> None:
        """Run the task without a pause."""
        self.run(lambda *_: None)


@dataclass(slots=True, frozen=True)
class ReadTask:
    """A function in `Turn.tasks` that waits for disk reads. Each gets a thread, so that they overlap."""

    run: Callable[[], None]

    def __call__(self) -> None:
        self.run()


class EngineCall(NamedTuple):
    """A call to the external backend at `url`, which the I/O driver makes off the event loop.

    Back on the loop, the driver passes the result to `done`, or the error to `failed`.
    """

    url: str
    call: Callable[[Engine], object]
    done: Callable[[object], None]
    failed: Callable[[EngineError], None]


class Turn(msgspec.Struct):
    """The I/O that results from one turn, like etcd's `Ready`. The fields may be handled in any order."""

    # The (peer, envelopes) of each frame to send. A frame for a disconnected peer may be dropped.
    frames: list[tuple[int, list[Envelope]]] = []
    wal_write: WalWrite | None = None
    # The (connection, bytes) to send, in order for each connection.
    replies: list[tuple[int, bytes]] = []
    # The connections to close once their replies are flushed.
    close: list[int] = []
    # The paused connections to read from again.
    resume: list[int] = []
    jobs: Sequence[Job] = ()
    # The (task ID, function) pairs to run off the loop in any order. Report each with `Host.on_task_done`,
    # even if it raised.
    tasks: Sequence[tuple[int, Callable[[], object]]] = ()
    engine_calls: Sequence[EngineCall] = ()
    # The lines to append to the audit log. Report the result with `AuditTrail.on_written`.
    audit: Sequence[Line] = ()
    # If not None, the complete set of peers to stay connected to, as node ID -> host:port.
    links: dict[int, str] | None = None
    # If not empty, the new shared secret for peer handshakes, which the driver must store.
    cluster_key: str = ""
