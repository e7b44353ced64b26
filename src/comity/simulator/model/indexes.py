"""Decides which indexes a command may find, and checks the replies to those that create, drop or list them.

A change of an index reaches the nodes one by one before it is acknowledged. A command that overlaps it may
therefore find the index as it was before or after, and any later command finds the change. Each index is thus
a regular register (Lamport 1986), which needs no search for an order.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from comity.formats import resp
from comity.simulator.generated import programs
from comity.simulator.generated.queries import CreateIndex
from comity.simulator.generated.replies import parse
from comity.simulator.generated.steps import Words
from comity.simulator.model.data import Key
from comity.simulator.model.history import ConnectionHistory, Exchange, SearchHistory
from comity.simulator.model.server import FLUSHES, Request, has_flag

_UNKNOWN_INDEX = (b"-Unknown index name", b"-Unknown Index name", b"-No such index")
INDEX_EXISTS = b"Index already exists"


def is_on_indexes(words: Words) -> bool:
    """Return whether a command creates, drops, lists or searches indexes."""
    return words[0].startswith(b"FT.")


class Call(NamedTuple):
    """A request that has not been refused."""

    connection: ConnectionHistory
    exchange: Exchange
    request: Request
    reply: bytes | None
    """None if the outcome is unknown."""

    @property
    def index_key(self) -> Key:
        """The database and the name of the command's index."""
        return self.request.database, self.exchange.words[1]

    def precedes(self, other: Call) -> bool:
        """Return whether this call has taken effect before the other begins."""
        if self.reply is None:
            return False
        if self.connection is other.connection:
            exchanges = self.connection.exchanges
            return exchanges.index(self.exchange) < exchanges.index(other.exchange)
        return self.exchange.replied_ns <= other.exchange.sent_ns


class _Change(NamedTuple):
    call: Call
    definition: CreateIndex | None
    is_certain: bool


class Indexes:
    """The indexes during one round."""

    def __init__(self, history: SearchHistory, calls: Sequence[Call], has_keyspaces: bool) -> None:
        """A flush spares named keyspaces, and the indexes that cover their keys."""
        self._history = history
        self._has_keyspaces = has_keyspaces
        self._calls = [call for call in calls if is_on_indexes(call.exchange.words)]
        named = {call.index_key for call in self._calls if len(call.exchange.words) > 1}
        self._changes = {
            key: [change for call in calls if (change := self._change(call, key))]
            for key in sorted({*history.before, *history.after, *named})
        }

    def _change(self, call: Call, key: Key) -> _Change | None:
        words, has_succeeded = call.exchange.words, call.reply == resp.OK
        if call.reply and call.reply[:1] == b"-" and not has_flag(words, "script"):
            return None
        if words[0] in (b"FT.CREATE", b"FT.DROPINDEX") and call.index_key == key:
            return _Change(call, self._history.indexes.get(tuple(words)), has_succeeded)
        if words[0].upper() in FLUSHES:
            is_covered = words[0].upper() == b"FLUSHALL" or call.request.database == key[0]
            may_be_spared = self._has_keyspaces and key[0] == 0
            return _Change(call, None, has_succeeded and not may_be_spared) if is_covered else None
        scripts = [each for each in call.request.commands if has_flag(each, "script")]
        nested = [*call.request.commands, *(each for script in scripts for each in programs.calls_of(script))]
        return _Change(call, None, False) if any(each[0].upper() in FLUSHES for each in nested) else None

    def possible(self, key: Key, call: Call | None) -> list[CreateIndex | None]:
        """Return what a call may find under a name, or with None for `call`, what may remain at the end."""
        changes = [each for each in self._changes[key] if each.call is not call]
        begun = [each for each in changes if call is None or not call.precedes(each.call)]
        done = [each.call for each in begun if each.is_certain and (call is None or each.call.precedes(call))]
        found = [each.definition for each in begun if not any(map(each.call.precedes, done))]
        return list(dict.fromkeys(found if done else [self._history.before.get(key), *found]))

    def mismatch(self) -> str | None:
        """Describe a reply or a remaining index that no change explains, or return None."""
        for call in self._calls:
            if call.reply is not None and not self._explains(call, call.reply):
                words = b" ".join(call.exchange.words[:2]).decode()
                return f"client {call.connection.client}: {words} returned {parse(call.reply)!s:.300}"
        for key in self._changes:
            if (index := self._history.after.get(key)) not in self.possible(key, None):
                return f"at the end, the index {key} is {index}"
        return None

    def _explains(self, call: Call, reply: bytes) -> bool:
        name = call.exchange.words[0]
        if name == b"FT._LIST":
            listed = {(call.request.database, item.text) for item in parse(reply).items}
            keys = {key for key in self._changes if key[0] == call.request.database}
            is_plausible = reply[:1] != b"-" and listed <= keys
            return is_plausible and all(self._may_find(key, call, key in listed) for key in keys)
        if reply[:1] != b"-":
            return self._may_find(call.index_key, call, name != b"FT.CREATE")
        if name == b"FT.CREATE":
            return INDEX_EXISTS in reply and self._may_find(call.index_key, call, True)
        return reply.startswith(_UNKNOWN_INDEX) and self._may_find(call.index_key, call, False)

    def _may_find(self, key: Key, call: Call, exists: bool) -> bool:
        return any((index is not None) == exists for index in self.possible(key, call))
