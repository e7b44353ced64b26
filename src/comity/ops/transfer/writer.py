"""Sends an import's writes in order, in pipelines, and repeats those that failed for a transient reason."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, Protocol

from comity.client.errors import reply_code
from comity.formats import phrases
from comity.ops.transfer.connection import Command, is_error
from comity.ops.transfer.standby_lists import StandbyLists
from comity.ops.transfer.target_limits import TargetLimits
from comity.ops.transfer.target_links import Flight, TargetLinks, is_unknown
from comity.ops.transfer.transactions import Transaction
from comity.ops.transfer.unfinished import UnfinishedValues
from comity.store.commands.dumps import RESTORE_BLOCK
from comity.store.rdb.runs import SmallValue

BATCH_COMMANDS = 1000
BATCH_BYTES = 1 << 20
"""A batch is sent once it has `BATCH_COMMANDS` commands or this many bytes."""
DUMP_WEIGHT, VALUE_OVERHEAD_BYTES = 4, 32
"""A small value counts with an overhead, and each byte of a payload several times, for the nodes' work."""
WHOLE_VALUE_COMMANDS = frozenset({b"SET", b"MSET", b"RESTORE", RESTORE_BLOCK})
NEEDS_LOG = f"{phrases.CLIENT_ONCE} {phrases.NEEDS_LOG}"
"""Part of the error from a leaderless mode that the writer does not know as one, such as a plugin."""


class Write(NamedTuple):
    """Commands on one key that have one outcome. They are not executed atomically."""

    key: bytes
    commands: Sequence[Command]
    done: Callable[[list[Any]], None]
    """Called with the replies, while no batch is in flight."""
    is_repeatable: bool = True
    """Whether executing the commands again does no harm, as when they replace the key."""
    is_whole: bool = True
    """False if the write can leave part of a value. Its key then counts as unfinished."""
    instead: Callable[[], list[Write]] | None = None
    """Called in place of `done` if the destination rejects the write. It returns those to send instead."""


class Packer(Protocol):
    """Turns the small values of one database into writes."""

    database: int
    batch_keys: int
    """The number of values with which a batch is sent."""

    def writes(self, values: list[SmallValue]) -> Iterable[Write]:
        """Return the writes of values with distinct keys. No batch is in flight."""


class PipelinedWriter:
    """Keeps one batch in flight while the caller prepares the next."""

    def __init__(self, links: TargetLinks, limits: TargetLimits, *, fences_all: bool) -> None:
        """Fencing doubles the cost of a write. Without `fences_all`, a command that sets a whole value is not
        fenced, because its late twin would set the same one.
        """
        self._links, self._limits, self.fences_all = links, limits, fences_all
        self._unfenced: set[bytes] = set()
        """The keyspaces that have refused `CLIENT ONCE`, because of the user or of their mode."""
        self._database = 0
        """The database of the writes in `_batch`."""
        self._batch: dict[bytes, Write] = {}
        """The writes that are queued but not yet sent, by key."""
        self._values: dict[bytes, SmallValue] = {}
        self._packer: Packer | None = None
        """The small values that go with `_batch`, and what packs them."""
        self._commands = self._bytes = 0
        """The size of the batch."""
        self._in_flight: tuple[list[Write], Flight] | None = None
        """The batch whose replies have not been read."""
        self.lists = StandbyLists(links, limits, partial(self.run, repeatable=True))
        self.unfinished = UnfinishedValues(self.lists)
        self._may_transact: bool | None = None

    def can_transact(self, database: int, key: bytes) -> bool:
        """Return whether the key's mode and the user's permissions allow a `Transaction`."""
        if not self._limits.has_transactions(database, key):
            return False
        if self._may_transact is None:
            self.flush()
            self._may_transact = not any(map(is_error, self._links.on_masters(0, Transaction(())).values()))
            if not self._may_transact:
                self._links.close()  # A connection may still be queueing commands.
        return self._may_transact

    def add(self, database: int, write: Write, size: int) -> None:
        """Queue a write of `size` bytes."""
        # A retry must not overtake a later write to its key, so such writes go into separate batches.
        if database != self._database or write.key in self._batch or write.key in self._values:
            self._send()
        self._database = database
        self._batch[write.key] = write
        self._commands += len(write.commands)
        self._bytes += size
        if self._commands >= BATCH_COMMANDS or self._bytes >= BATCH_BYTES:
            self._send()

    def add_values(self, packer: Packer, values: Sequence[SmallValue]) -> None:
        """Queue values that replace their keys. They all go into one batch."""
        added = {each[0]: each for each in values}
        keys = added.keys()
        is_other = packer.database != self._database or (self._values and packer is not self._packer)
        if is_other or not (keys.isdisjoint(self._batch.keys()) and keys.isdisjoint(self._values.keys())):
            self._send()
        self._database, self._packer = packer.database, packer
        self._values |= added
        sizes = [len(key) + len(data) * (DUMP_WEIGHT if is_dump else 1) for key, _, data, is_dump in values]
        self._bytes += sum(sizes) + VALUE_OVERHEAD_BYTES * len(values)
        if len(self._values) >= packer.batch_keys or self._bytes >= BATCH_BYTES:
            self._send()

    @property
    def has_queued_writes(self) -> bool:
        """Whether a batch has been begun, and not yet sent."""
        return bool(self._batch or self._values)

    def flush(self) -> None:
        """Wait until all queued writes are done."""
        self._send()
        self._settle()
        self.unfinished.store()

    def run(self, database: int, key: bytes, commands: Sequence[Command], *, repeatable: bool) -> list[Any]:
        """Execute commands now, while no batch is in flight, and return the replies.

        Commands that are not `repeatable` are sent again only if none of them was executed.
        """
        links, patience = self._links, self._links.patience()
        while True:
            numbered = self._numbered(database, key, commands)
            replies = links.finish_writes(links.send(database, numbered))
            if numbered is not commands and all(map(_denies_fencing, replies)):
                self._unfenced.add(self._limits.keyspace_of(database, key))
                continue
            errors = list(filter(links.is_transient, replies))
            if not errors or not (repeatable or (errors == replies and not any(map(is_unknown, errors)))):
                return replies
            patience.pause(errors[0])

    def _send(self) -> None:
        """Send the queued writes, if there are any, after reading the replies to the batch in flight."""
        if not self.has_queued_writes:
            return
        self._settle()
        batch = list(self._batch.values())
        if self._packer and self._values:
            batch += self._packer.writes(list(self._values.values()))
        self._batch, self._values, self._commands, self._bytes = {}, {}, 0, 0
        self.unfinished.add(self._database, [write.key for write in batch if not write.is_whole])
        self._in_flight = batch, self._launch(self._database, batch)

    def _launch(self, database: int, batch: list[Write]) -> Flight:
        commands = [each for write in batch for each in self._numbered(database, write.key, write.commands)]
        return self._links.send(database, commands)

    def _numbered(self, database: int, key: bytes, commands: Sequence[Command]) -> Sequence[Command]:
        if not self.fences_all and len(commands) == 1 and commands[0][0] in WHOLE_VALUE_COMMANDS:
            return commands
        if self._unfenced and self._limits.keyspace_of(database, key) in self._unfenced:
            return commands
        can_number = self._limits.supports_once(database, key)
        return list(map(self._links.numbered, commands)) if can_number else commands

    def _settle(self) -> None:
        """Read the replies to the batch in flight, and repeat its failed writes."""
        if self._in_flight is None:
            return
        (batch, flight), self._in_flight = self._in_flight, None
        patience = self._links.patience()
        while True:
            replies, again, reason = iter(self._links.finish_writes(flight)), [], None
            substitutes: list[Write] = []
            for write in batch:
                own = list(islice(replies, len(write.commands)))
                if not write.is_repeatable or not any(map(is_error, own)):
                    write.done(own)
                elif error := next(filter(self._links.is_transient, own), None):
                    again.append(write)
                    reason = error
                else:  # Alone, it has the whole work limit of a log entry.
                    own = self.run(flight.database, write.key, write.commands, repeatable=True)
                    if write.instead and any(map(is_error, own)):
                        substitutes += write.instead()
                    else:
                        write.done(own)
            if not (again or substitutes):
                return
            if len(again) < len(batch):
                patience = self._links.patience()
            else:
                patience.pause(reason)
            batch = again + substitutes
            flight = self._launch(flight.database, batch)


def _denies_fencing(reply: Any) -> bool:
    if not is_error(reply):
        return False
    return NEEDS_LOG in str(reply) or (
        reply_code(reply) == "NOPERM" and phrases.CLIENT_DENIED in str(reply).lower()
    )
