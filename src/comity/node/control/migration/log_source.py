"""Where keys leave from, as their driver sees it; and how they do where a log orders what is done to them."""

from __future__ import annotations

import abc
from collections.abc import Callable, Container, Iterator, Sequence

from comity.formats import resp
from comity.node.control.migration.client_export import ClientExport
from comity.node.groups.internal_requests import new_session, submit
from comity.node.groups.local import LocalReplica, LogReplicaBase
from comity.store.commands.migration import SEAL, copy_commands
from comity.store.commands.patches import PatchSender, is_large
from comity.store.layout import Cell
from comity.store.migration_cursor import MigrationCursor

Leaving = list[tuple[bytes, list[list[bytes]]]]
"""Keys, each with the commands that have another group hold what it holds."""


class Source(abc.ABC):
    """The keys of one group that are on their way out, while they are written."""

    def __init__(self, served: LocalReplica, prefix: bytes, on_ready: Callable[[int], None]) -> None:
        self.served = served
        self.prefix = prefix
        """Of all keys that leave."""
        self.sealed = False
        """Whether nothing changes any more."""
        self.trouble = self.impossible = ""
        """Why it cannot go on; why it would not help to begin anew."""
        self.brought = 0
        """How many keys were handed out."""
        self.on_ready = on_ready
        """Called with a delay in nanoseconds, after which more keys may be available."""

    @abc.abstractmethod
    def next(self, most: int) -> Leaving:
        """Some keys that are left, as they are now."""

    @abc.abstractmethod
    def again(self, keys: list[bytes]) -> None:
        """These have to be handed out once more."""

    def postpone(self, keys: list[bytes]) -> None:
        """Hand out these keys again, which were not sent because an earlier version was on its way."""
        self.again(keys)

    def send_changes(self, in_flight: Container[bytes]) -> None:
        """Hand out the changes of large values if possible, but no commands for keys that are in flight."""

    @abc.abstractmethod
    def rewind(self) -> None:
        """All have to; once, while it `rests`."""

    @property
    @abc.abstractmethod
    def rests(self) -> bool:
        """Whether there is nothing to hand out until it looks again."""

    @abc.abstractmethod
    def look(self) -> int:
        """Learn of what has changed; how many keys are left now."""

    @abc.abstractmethod
    def seal(self, since: int, absent: Sequence[int]) -> None:
        """Have nothing change any more. since: the version of the catalogue that says so. absent: nodes that
        are not waited for."""

    def open(self) -> None:
        """It is not sealed after all."""
        self.sealed = False

    @property
    def decided(self) -> bool:
        """Whether no transaction has voted there of which nobody knows yet whether it is committed."""
        return True

    @property
    def forgotten(self) -> bool:
        """Whether nobody will ask any more what has become of one."""
        return True

    def clients(self, export: ClientExport) -> Iterator[list[bytes]]:
        """Commands by which a log knows what clients that number their requests were answered here."""
        return iter(())

    def end(self) -> None:
        """Nobody asks any more."""


class LogSource(Source):
    """A replica of a log: once it has applied the seal it knows all that will ever be in it."""

    def __init__(self, served: LogReplicaBase, prefix: bytes, on_ready: Callable[[int], None]) -> None:
        super().__init__(served, prefix, on_ready)
        self.machine = served.machine
        self.departure = MigrationCursor(self.machine.context, prefix)
        self.machine.migration_cursors.append(self.departure)
        self._sealing = 0
        """The seal that the log was asked for and has not answered; 0 for none."""
        self._in_flight: Container[bytes] | None = None
        """The keys that must wait for an earlier version to arrive. None while values are sent whole."""
        self._senders: dict[bytes, PatchSender] = {}
        """The large values of which a target has a copy, or a part of one."""

    def next(self, most: int) -> Leaving:
        """Some keys that are left, as they are now."""
        if self.departure.emptied:
            self.trouble = "all keys were deleted or replaced during the migration"
            return []
        found = self.departure.next(most)
        self.brought += len(found)
        return [(key, self._commands(key, cell)) for key, cell in dict(found).items()]

    def _commands(self, key: bytes, cell: Cell | None) -> list[list[bytes]]:
        """Return the commands that update the target's copy of a key, or extend it by one chunk."""
        if self._in_flight is None:
            return copy_commands(key, cell)
        if key in self._in_flight:
            return []
        if key in self._senders and (cell is None or not self._senders[key].follows(cell[0])):
            self._senders.pop(key).close()
        if cell is None or not (key in self._senders or is_large(cell[0])):
            return copy_commands(key, cell)
        sender = self._senders.get(key)
        if sender is None:
            sender = self._senders[key] = PatchSender(cell[0], copied=False)
        commands = sender.commands(key, cell[0], cell[2])
        if not sender.complete:
            self.departure.requeue([key])
            self.brought -= 1  # The key counts once, with its last chunk.
        return commands

    def send_changes(self, in_flight: Container[bytes]) -> None:
        """Hand out the changes of large values, but no commands for keys that are in flight."""
        self._in_flight = in_flight

    def postpone(self, keys: list[bytes]) -> None:
        """Hand out these keys again. Their journals still have the changes that were not sent."""
        self.departure.requeue(keys)

    def again(self, keys: list[bytes]) -> None:
        """Hand out these keys again from the start, because the state of their copies is unknown."""
        for key in keys:
            if key in self._senders:
                self._senders.pop(key).close()
        self.departure.requeue(keys)

    def rewind(self) -> None:
        """All have to."""
        self.departure.rewind()

    @property
    def rests(self) -> bool:
        """Whether there is nothing to hand out until it looks again."""
        return self.departure.walked and self.departure.is_drained

    def look(self) -> int:
        """Learn of what has changed; how many keys are left now."""
        return self.departure.collect_changes()

    @property
    def decided(self) -> bool:
        """Whether no transaction has voted there of which nobody knows yet whether it is committed."""
        return not self.machine.context.txns.votes

    @property
    def forgotten(self) -> bool:
        """Whether nobody will ask any more what has become of one."""
        return not self.machine.context.txns.has_pending

    def seal(self, since: int, absent: Sequence[int]) -> None:
        """Have the log take nothing that came by an older map."""

        def sealed(replies: list[bytes]) -> None:
            if self._sealing == since:  # Else this is about one that was broken meanwhile.
                self.sealed, self._sealing = replies == [resp.OK], 0

        if self._sealing == since:
            return
        self._sealing = since
        if submit(self.served, [[SEAL, b"%d" % since]], sealed, new_session(self.served.context)):
            self._sealing = 0

    def open(self) -> None:
        """It is not sealed after all."""
        super().open()
        self._sealing = 0

    def clients(self, export: ClientExport) -> Iterator[list[bytes]]:
        """All that there are; and when this is asked again, those that have come since."""
        return export.commands(self.machine.context.clients, self.departure.forgotten)

    def end(self) -> None:
        """Nobody asks any more."""
        self.machine.migration_cursors.remove(self.departure)
        for sender in self._senders.values():
            sender.close()
