"""The commands that wait for a backend, and their division into batches that share its calls."""

from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import msgspec

from comity.replica import RequestId

CONFLICTS_BEFORE_HALVING = 3
"""Each further conflict of a command halves its batch, so that the others get away from its cause."""


class Command(msgspec.Struct, eq=False):
    """A command that has not been answered yet."""

    request: RequestId
    payload: Any
    """The command itself, which only the `Executor` understands."""
    keys: Sequence[bytes]
    """The keys that it names. It may use others too."""
    lane: Hashable
    """Commands with the same lane take effect in the order of their arrival."""
    writes: bool
    size_bytes: int = 0
    needs_transaction: bool = False
    """Whether it may depend on more than the row of one key."""
    conflicts: int = 0
    is_in_doubt: bool = False
    """Whether its writes are part of a backend call in flight."""


class BatchLimits(NamedTuple):
    """What one batch may hold. Its first command is exempt."""

    commands: int
    keys: int
    size_bytes: int
    is_atomic: bool
    """Whether a batch is committed as a whole. Only then does it keep a lane's order across keys."""
    only_reads: bool


class CommandQueue:
    """The unanswered commands of one group. A lane is part of at most one batch at a time."""

    def __init__(self) -> None:
        self.commands: dict[RequestId, Command] = {}
        self.lanes: dict[Hashable, OrderedDict[RequestId, Command]] = {}
        self.ready_lanes: OrderedDict[Hashable, None] = OrderedDict()
        """The lanes that are in no batch, in the order in which they get their turn."""
        self.taken_lanes: dict[Hashable, set[bytes]] = {}
        """The lanes that are in a batch, each with the keys of its commands there."""

    def add(self, command: Command) -> None:
        """Queue a command behind the others of its lane."""
        self.commands[command.request] = command
        self.lanes.setdefault(command.lane, OrderedDict())[command.request] = command
        if command.lane not in self.taken_lanes:
            self.ready_lanes[command.lane] = None

    def remove(self, request: RequestId) -> Command | None:
        """Remove a command and return it, unless it has been removed before."""
        if (command := self.commands.pop(request, None)) is not None:
            del self.lanes[command.lane][request]
            if not self.lanes[command.lane]:
                del self.lanes[command.lane]
                self.ready_lanes.pop(command.lane, None)
        return command

    def take(
        self, limits: BatchLimits, is_paused: Callable[[Command], bool] = lambda _: False
    ) -> list[Command]:
        """Return the commands of a new batch. It avoids the keys of other batches, which would conflict.

        The reads at the head of each lane come first, so that they need not wait for the commit.
        """
        reads: list[Command] = []
        others: list[Command] = []
        keys: set[bytes] = set()
        busy = set[bytes]().union(*self.taken_lanes.values())
        room, size_bytes = limits.commands, 0
        for lane in list(self.ready_lanes):
            first, has_write = next(iter(self.lanes[lane].values())), False
            for command in self.lanes[lane].values():
                if (limits.only_reads and command.writes) or not (
                    limits.is_atomic or command.keys == first.keys
                ):
                    break
                if is_paused(command):
                    break
                if busy and not busy.isdisjoint(command.keys):
                    busy.update(command.keys)  # Later commands must not keep it waiting for ever.
                    break
                keys.update(command.keys)
                size_bytes += command.size_bytes
                room = min(room, limits.commands >> max(0, command.conflicts - CONFLICTS_BEFORE_HALVING))
                count = len(reads) + len(others)
                if count and (count >= room or len(keys) > limits.keys or size_bytes > limits.size_bytes):
                    return reads + others
                has_write |= command.writes
                (others if has_write else reads).append(command)
                self.ready_lanes.pop(lane, None)
                self.taken_lanes.setdefault(lane, set()).update(command.keys)
        return reads + others

    def release(self, lanes: Sequence[Hashable]) -> None:
        """End a batch. What is left of its lanes waits for another."""
        for lane in lanes:
            del self.taken_lanes[lane]
            if lane in self.lanes:
                self.ready_lanes[lane] = None
