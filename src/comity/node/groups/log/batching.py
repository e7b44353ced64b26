"""Collects the write commands of this node's clients into batches."""

from collections import deque
from collections.abc import Callable
from itertools import chain
from operator import attrgetter
from typing import cast

import msgspec

from comity.node.clients.command_info import LOG
from comity.node.clients.request import ClientRequest, begin_writes, finish_in_order
from comity.node.groups.base import STALE_EPOCH
from comity.node.groups.local import LogReplicaBase
from comity.node.runtime.spans import ActiveSpan
from comity.store.commands.two_phase import PREPARE
from comity.units import MILLISECOND_NS

COUNTED_BATCH_BYTES = 128 << 10
"""A smaller batch cannot have enough arguments to need a `TimeoutExtension`, so its arguments are not
counted.
"""
MAX_OVERTAKEN_AGE_NS = 100 * MILLISECOND_NS
"""A batch's timer follows its first request, so an overtaken request can time out this much later."""
RELEASED_ARGUMENT_BYTES = 8 << 20
"""A longer argument is not kept beside the log entry that contains it."""

_size, _count, _finish = attrgetter("size"), attrgetter("count"), attrgetter("finish")
_commands = attrgetter("commands")


class BatchBuilder(msgspec.Struct, eq=False):
    """The commands collected for one batch, and the client requests that wait for their replies."""

    protocol: int
    """The RESP version of the replies."""
    catalogue_version: int = 0
    """The catalogue version under which the commands were routed. It is set when the batch gets its sequence
    number.
    """
    refusals: int = 0
    """The `Batch.refusals`, which is set with the sequence number too."""
    commands: list[list[bytes]] = []
    requests: list[ClientRequest] = []
    size: int = 0

    def advance_last(self, place: int) -> None:
        """Move the last request to `place` among the requests, unless it would overtake one with a `finish`.
        It must have one command, and be the only one of its sender.
        """
        overtaken = self.requests[place:-1]
        if overtaken and not any(map(_finish, overtaken)):
            self.requests.insert(place, self.requests.pop())
            self.commands.insert(-sum(map(_count, overtaken)), self.commands.pop())

    def remove(self, is_removed: Callable[[ClientRequest], bool]) -> list[ClientRequest]:
        """Remove and return the client requests for which `is_removed` is true."""
        removed: list[ClientRequest] = []
        runs: list[ClientRequest] = []
        commands: list[list[bytes]] = []
        position = 0
        for run in self.requests:
            if is_removed(run):
                removed.append(run)
            else:
                runs.append(run)
                commands.extend(self.commands[position : position + run.count])
            position += run.count
        if removed:
            self.size = self.size * len(commands) // len(self.commands)
            self.requests, self.commands = runs, commands
        return removed


class InflightBatch(msgspec.Struct, eq=False):
    """A batch that has a sequence number and has not been applied yet."""

    sequence: int
    builder: BatchBuilder
    payload: bytes | memoryview
    """The encoded batch. Once a large one is proposed, this is a view of the log entry."""
    sent: bool = False
    """Whether the batch has been proposed or forwarded to the current leader."""
    maybe_logged: bool = False
    """Whether the batch may be in some replica's log, so that a timeout leaves its outcome unknown."""
    refused: bool = False
    """Whether the local core rejected the last proposal that contained the batch."""
    awaited: bool = True
    """Whether a client waits for the batch. It is false if the batch holds only commit or abort decisions of
    two-phase commit.
    """
    closed_ns: int = 0
    """The time at which the batch got its sequence number."""
    trace: ActiveSpan | None = None
    released: tuple[tuple[list[bytes | memoryview], int], ...] = ()
    """The command and position of each argument that is a view of a log entry for now."""

    def release_arguments(self, entry: bytes) -> None:
        """Replace the very long arguments of clients and of prepare requests by equal views of the batch's
        log entry. Call `restore_arguments` before the requests are answered, requeued or encoded again.
        """
        self.restore_arguments()
        for run in self.builder.requests:
            is_shared = run.finish is not None or run.sender <= 0  # Another component may still use them.
            for args in run.commands:
                if (not is_shared or args[0] == PREPARE) and max(map(len, args)) > RELEASED_ARGUMENT_BYTES:
                    self._release_from(cast("list[bytes | memoryview]", args), entry)

    def _release_from(self, args: list[bytes | memoryview], entry: bytes) -> None:
        for position, word in enumerate(args):
            if len(word) > RELEASED_ARGUMENT_BYTES and type(word) is bytes:
                length = len(word).to_bytes(4, "big")  # In MessagePack, it precedes the content.
                start = entry.find(length + word[:64]) + len(length)
                if entry.startswith(word, start):
                    args[position] = memoryview(entry)[start : start + len(word)]
                    self.released += ((args, position),)

    def restore_arguments(self) -> None:
        """Undo `release_arguments`."""
        for args, position in self.released:
            args[position] = bytes(args[position])
        self.released = ()


class BatchQueue:
    """The batches for one log that have no sequence number yet."""

    def __init__(self, log: LogReplicaBase) -> None:
        self.replica = log
        self.bounds = log.context.bounds
        self.builders = {2: BatchBuilder(2), 3: BatchBuilder(3)}
        """The open batch for each RESP version. All replies to one batch use the same version."""
        self.closed_batches: deque[BatchBuilder] = deque()
        """The closed batches that have no sequence number yet, oldest first."""
        self.waiting_commands = 0
        """The number of commands in the open and the closed batches."""

    def submit(self, request: ClientRequest) -> None:
        """Add a client request's commands to the open batch."""
        request.begin(LOG, self.replica.number)
        self.waiting_commands += request.count
        bounds = self.bounds
        builder = self.builders[request.protocol]
        if builder.size + request.size > bounds.batch_bytes:
            builder = self._split(request, builder)
        else:
            builder.commands += request.commands
            builder.requests.append(request)
            builder.size += request.size
        if len(builder.commands) >= bounds.batch_commands or builder.size >= bounds.batch_bytes:
            self.close_batch(builder)
        if self.waiting_commands >= bounds.commands_waiting:
            self.replica.admission_epoch = STALE_EPOCH  # Make admission notice that the queue is full.

    def submit_first(self, request: ClientRequest) -> None:
        """Add an internal request to the batch that leaves next. Its reply may be in either RESP version."""
        if not self.closed_batches:
            self.submit(request)
            return
        request.begin(LOG, self.replica.number)
        self.waiting_commands += request.count
        builder = self.closed_batches[0]
        builder.commands += request.commands
        builder.requests.append(request)
        builder.size += request.size

    def advance_commit(self, command: list[bytes]) -> None:
        """Move a commit of scripts that was just submitted ahead of the recent writes in its batch.
        The scripts have not seen those, and would have to run again.
        """
        builder = self.builders[2]
        if len(builder.requests) > 1 and builder.commands[-1] is command:
            first, commit = builder.requests[0], builder.requests[-1]
            if commit.arrived_ns - first.arrived_ns < MAX_OVERTAKEN_AGE_NS:
                builder.advance_last(0)

    def submit_all(self, requests: list[ClientRequest]) -> None:
        """Add commands to the open batch, as described at `GroupHandle.submit_all`."""
        builder = self.builders[requests[0].protocol]
        bounds = self.bounds
        size, waiting = builder.size + sum(map(_size, requests)), self.waiting_commands + len(requests)
        if size >= bounds.batch_bytes or waiting >= bounds.batch_commands:
            for request in requests:
                self.submit(request)
            return
        begin_writes(requests, self.replica.number)
        builder.commands += chain.from_iterable(map(_commands, requests))
        builder.requests += requests
        builder.size = size
        self.waiting_commands = waiting
        if waiting >= bounds.commands_waiting:
            self.replica.admission_epoch = STALE_EPOCH

    def _split(self, request: ClientRequest, builder: BatchBuilder) -> BatchBuilder:
        """Split a large client request over as many batches as it needs, and return the last, open one."""
        part: ClientRequest | None = None
        parts = []
        for command in request.commands:
            size = sum(map(len, command))
            if builder.commands and builder.size + size > self.bounds.batch_bytes:
                self.close_batch(builder)
                builder, part = self.builders[request.protocol], None
            if part is None:
                part = msgspec.structs.replace(request, commands=[], count=0)
                builder.requests.append(part)
                parts.append(part)
            part.count += 1
            part.commands.append(command)
            builder.commands.append(command)
            builder.size += size
        finish_in_order(parts)
        return builder

    def close_batch(self, builder: BatchBuilder) -> None:
        """Close a batch that has commands, and open a new one for its RESP version."""
        if builder.commands:
            self.closed_batches.append(builder)
            self.builders[builder.protocol] = BatchBuilder(builder.protocol)
            self.replica.admission_epoch = STALE_EPOCH

    @property
    def waiting_bytes(self) -> int:
        """The size of the commands whose batches have no sequence number yet."""
        gathered = self.builders[2].size + self.builders[3].size
        return (
            gathered + sum([builder.size for builder in self.closed_batches])
            if self.closed_batches
            else gathered
        )

    def remove(self, is_removed: Callable[[ClientRequest], bool]) -> list[ClientRequest]:
        """Remove and return the requests for which `is_removed` is true."""
        if not any(map(is_removed, self.requests())):
            return []
        builders = (*self.closed_batches, *self.builders.values())
        removed = [run for builder in builders for run in builder.remove(is_removed)]
        self.waiting_commands -= sum([run.count for run in removed])
        self.closed_batches = deque([builder for builder in self.closed_batches if builder.commands])
        return removed

    def extract(self, requests: list[ClientRequest]) -> BatchBuilder:
        """Move queued requests of one RESP version into a batch of their own, which must leave at once."""
        chosen = set(requests)
        sizes = {
            builder: builder.size - sum([run.size for run in builder.requests if run in chosen])
            for builder in (*self.closed_batches, *self.builders.values())
        }
        self.remove(chosen.__contains__)
        for builder, size in sizes.items():
            builder.size = max(0, size)
        commands = list(chain.from_iterable(map(_commands, requests)))
        self.waiting_commands += len(commands)
        size = sum(map(_size, requests))
        return BatchBuilder(requests[0].protocol, commands=commands, requests=requests, size=size)

    def requests(self) -> list[ClientRequest]:
        """Return all requests."""
        return [run for each in (*self.closed_batches, *self.builders.values()) for run in each.requests]

    def drain(self) -> list[ClientRequest]:
        """Remove and return all requests."""
        runs = self.requests()
        self.closed_batches.clear()
        self.builders = {protocol: BatchBuilder(protocol) for protocol in self.builders}
        self.waiting_commands = 0
        return runs
