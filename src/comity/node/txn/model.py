"""Transactions of clients over several groups, and how several of them are carried out as one."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Sequence

import msgspec

from comity.node.clients.connection import CommandGroup
from comity.node.runtime.errors import NOT_KEPT
from comity.node.runtime.spans import ActiveSpan
from comity.store.batches import PLAIN_SET
from comity.store.lock_checks import key_accesses
from comity.store.scripts.effects import Read

SMALL_BYTES = 4096
"""Larger ones are carried out by themselves."""

_decode_replies = msgspec.msgpack.Decoder(list[bytes]).decode


class TxnParticipant(msgspec.Struct, eq=False):
    """What one group has to do."""

    commands: list[list[bytes]] = []
    places: list[int] = []
    """Where the answers belong."""
    watches: list[Read] = []
    answered: bool = False
    locks: Collection[bytes] = ()
    """Keys that will be locked, as far as can be seen."""

    def look(self) -> Collection[bytes]:
        """Find out which."""
        named = {watch[0] for watch in self.watches}
        for args in self.commands:
            if args[0] in PLAIN_SET:
                named.add(args[1])
            else:
                named.update([key for keys, _ in key_accesses(args) for key in keys or ()])
        self.locks = named
        return named


class Txn(msgspec.Struct, eq=False):
    """The transaction of a client."""

    run: CommandGroup
    parts: dict[int, TxnParticipant]
    """By the number of the group."""
    replies: list[bytes]
    join: Callable[[list[bytes]], bytes]
    """Makes one answer of all."""
    back: Callable[[], None]
    """Has the client send it again, where its keys are elsewhere now."""
    version: int
    """Of the catalogue by which the parts were made."""
    again: Callable[[Collection[bytes]], None] | None = None
    """Finds out anew what the groups have to do, where that follows from what keys are. It is given the keys
    for which it has the turn."""
    turn: Collection[bytes] = ()
    """Keys for which it has the turn already."""
    tries: int = 0
    alone: bool = False
    """Whether it may fail where others would not, and they should not fail with it."""

    def answer(self) -> bytes:
        """Of its client, once it is committed."""
        known = all(part.answered or not part.places for part in self.parts.values())
        return self.join(self.replies) if known else NOT_KEPT

    def company(self) -> Hashable:
        """Whoever has the same may be carried out together with it. None: nobody."""
        if self.alone or self.again is not None or self.run.size > SMALL_BYTES:
            return None
        # Of those that were refused perhaps only one was to blame: who wants other keys leaves it.
        first = tuple(sorted(next(iter(self.parts.values())).locks)) if self.tries else None
        return (*self.parts, self.run.connection.protocol, self.version, first)


class TxnBatch(msgspec.Struct, eq=False):
    """Transactions that are carried out as one, in this order: each group votes once on all of them."""

    works: list[Txn]
    keys: dict[int, list[bytes]]
    """By the number of the group, what is locked there until it knows the outcome."""
    objection: bytes = b""
    trace: ActiveSpan | None = None

    def asked_of(self, number: int) -> tuple[list[Read], Sequence[Sequence[bytes]]]:
        """What a group has to do: which keys have to be what they were, and the commands."""
        if len(self.works) == 1:
            part = self.works[0].parts[number]
            return part.watches, part.commands
        return [], [args for work in self.works for args in work.parts[number].commands]

    def hear(self, number: int, reply: bytes, tokens: dict[int, bytes]) -> None:
        """A group has voted for it, and this is what its commands are answered."""
        given = iter(_decode_replies(reply.partition(b"\r\n")[2][:-2]))
        for work in self.works:
            part = work.parts[number]
            for place in part.places:
                work.replies[place] = next(given)
            part.answered = True
            if tokens:
                work.run.connection.tokens |= tokens
