"""The effects of a turn, which a host asks of its shell: that has a clock, links, a disk and threads."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from comity.protocols.engine.contract import Engine, EngineError
from comity.security.chain import Line

Envelope = tuple[int, int, bytes | memoryview]
"""(group, kind, body): one message of a peer frame; bodies are opaque to the shell."""


@dataclass(slots=True, frozen=True)
class JournalWrite:
    """Append data to a segment and make it durable, then call `Host.journal_written(sequence)`.

    At most one is outstanding. creates: the segment is new, so its directory entry must become
    durable too. removes: segments to delete once this write is durable (not before).
    """

    sequence: int
    segment: str
    data: bytes
    creates: bool
    removes: tuple[str, ...] = ()


@dataclass(slots=True, frozen=True)
class Job:
    """Disk work of the state engine. Run `run()` off the loop, one job at a time, in order, then
    call `Host.job_done(number, error)`; error is None or what went wrong."""

    number: int
    kind: str
    run: Callable[[], None]


class EngineCall(NamedTuple):
    """Make a call of the engine at a URL, off the loop; then, as a stimulus, call `done` with its result or
    `failed` with its error."""

    url: str
    call: Callable[[Engine], object]
    done: Callable[[object], None]
    failed: Callable[[EngineError], None]


@dataclass(slots=True)
class Turn:
    """The effects of one turn, to be carried out in any order.

    frames: (peer, envelopes) one frame each; a peer without a link loses it, which is allowed.
    replies: (connection, bytes), in order per connection. close: connections to close after their
    replies are flushed. resume: connections to read from again.
    work: (number, function) to be run in any thread but the loop's, in any order; then call
    `Host.worked(number)`, also where it raised.
    audit: lines to be written, then call `Host.audit.written`.
    links: when not None, exactly the peers to keep a link with, node -> host:port. cluster_key: when not
    empty, what nodes show one another from now on; to be kept.
    """

    frames: list[tuple[int, list[Envelope]]] = field(default_factory=list)
    journal: JournalWrite | None = None
    replies: list[tuple[int, bytes]] = field(default_factory=list)
    close: list[int] = field(default_factory=list)
    resume: list[int] = field(default_factory=list)
    jobs: list[Job] = field(default_factory=list)
    work: list[tuple[int, Callable[[], object]]] = field(default_factory=list)
    errands: Sequence[EngineCall] = ()
    audit: list[Line] = field(default_factory=list)
    links: dict[int, str] | None = None
    cluster_key: str = ""
