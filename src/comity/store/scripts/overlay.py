"""A state to try commands on, above one that they do not change.

It remembers of every key that was looked at which version it had, and what the commands have done. What
would come out differently elsewhere (a member drawn at random, an id made of the time) is remembered as it
came out here.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from heapq import merge
from typing import NamedTuple, cast

import hiredis
from xxhash import xxh3_64_digest

from comity.formats.resp import OK
from comity.store.batches import PLAIN_SET
from comity.store.command import Command
from comity.store.command_table import INTERNAL, arity_fits, find, keys_of
from comity.store.context import CommandContext
from comity.store.engines.memory import MemoryEngine
from comity.store.execution import execute_within, guarded
from comity.store.layout import ABSENT, Cell
from comity.store.scripts.effects import Read
from comity.store.values.node import Node
from comity.store.values.rows import SHARED, Rows, ValueRows
from comity.store.values.tree import Tree
from comity.store.values.value import Value

OWN_VALUES = 1 << 60
"""Numbers of values that are made here: higher than any below."""
EPOCH = -2
"""No node below has it: each is copied before it is changed."""

ANY_KEYS = frozenset({b"SORT", b"SORT_RO"})
"""Commands that may look at keys that they do not name."""

_NEVER = frozenset({"connection", "noscript", "internal"})
"""Flags of commands that no script has."""
_NOT_ALL = (
    b"-CROSSSLOT a command on all keys cannot be combined with keys of other keyspaces or shards: "
    b"send it separately\r\n"
)
_NOT_HERE = b"-ERR This Redis command is not allowed from script\r\n"


class _TrialRows(Rows):
    """Nodes that were changed here, above those of the state below."""

    __slots__ = ("below",)

    def __init__(self, below: Rows) -> None:
        super().__init__(MemoryEngine(), b"", below.cache_bytes)
        self.below = below
        self.allow(below.most_entries)
        self.values, self.epoch = OWN_VALUES, EPOCH

    def load(self, number: int) -> Node:
        return self.dirty.get(number) or self.below.load(number)

    def own(self, number: int) -> Node:
        node = self.dirty.get(number)
        if node is None:
            node = self.dirty[number] = self.below.load(number).copy(EPOCH)
        return node


class Overlay(CommandContext):
    """Nothing may be applied below while it is used. reads: the keys looked at since this was last emptied,
    with their versions. effects: the commands that have changed something."""

    __slots__ = ("below", "effects", "emptied", "reads", "room", "spoiled", "touched", "written")

    def __init__(self, below: CommandContext) -> None:
        super().__init__(MemoryEngine(), b"", below.cache_bytes, below.clients)
        self.below = below
        self.rows = _TrialRows(below.rows)
        self.now_ms = below.now_ms
        self.index = below.index + 1
        self.format = below.format
        self.keys = below.keys
        self.execute = execute_within
        self.flush_all = self._flush_all
        self.emptied = False
        self.reads: dict[bytes, Read] = {}
        self.effects: list[list[bytes]] = []
        self.touched: set[bytes] = set()
        self.written = 0
        """Bytes of the commands that change something."""
        self.room = self.limits.answer_bytes
        """For the answers of a transaction."""
        self.spoiled = b""
        """Why nothing more can be tried here: what a script had done that was ended is still to be seen."""
        self.begin()

    def _from_below(self, key: bytes) -> Cell:
        below = self.below
        self.reads[key] = (key, *below.version(key))
        cell = below.dirty.get(key) or below.load(key)
        if self.emptied or cell[0] is None:
            return ABSENT
        return cell if cell[0].__class__ is bytes else (self.own(cell[0]), cell[1], cell[2])

    def own(self, value: Value) -> Value:
        """Return a copy-on-write view of a value of the state below."""
        rows = ValueRows(self.rows, value.rows.number, value.rows.last, value.rows.held)
        trees = tuple([Tree(rows, tree.root, tree.valued, tree.number) for tree in value.trees])
        return Value(value.kind, rows, trees, value.facts, SHARED)

    def store(self, key: bytes, cell: Cell) -> Cell:
        """Make this the cell of a key; the one before. What it weighs does not matter."""
        old = self.dirty.get(key) or self.hot.get(key) or self._from_below(key)
        self.dirty[key] = cell
        return old

    def prefetch(self, keys: Sequence[bytes]) -> None:
        """Nothing: the state below has what it has."""

    def walk(self, position: int = 0) -> Iterator[tuple[bytes, Cell]]:
        """All keys, those below as they were: which ones there are is not checked again."""
        start = position.to_bytes(8, "big")
        changed = self.dirty
        mine = sorted(
            [(xxh3_64_digest(key) + key, cell) for key, cell in changed.items() if cell[0] is not None]
        )
        above = [(place, cell) for place, cell in mine if place >= start]
        if self.emptied:
            return iter(above)
        below = ((place, cell) for place, cell in self.below.walk(position) if place[8:] not in changed)
        return merge(above, below, key=lambda found: found[0])

    def _flush_all(self) -> None:
        self.restart(MemoryEngine())
        self.emptied = True

    def call(self, args: list[bytes], command: Command | None = None) -> bytes:
        """Carry out a command of a script, or of a transaction with one; its reply. command: what it is,
        where that is known, and that it has as many arguments as it takes."""
        if command is None:
            command = find(args[0])
            if command is None or not arity_fits(command, len(args)):
                return guarded(self, args)
        return _NOT_HERE if not _NEVER.isdisjoint(command.flags) else self._do(args, command)

    def do(self, args: list[bytes]) -> bytes:
        """Carry out a command of a transaction."""
        command = INTERNAL.get(args[0]) or find(args[0])
        if command is None or not arity_fits(command, len(args)):
            return guarded(self, args)
        if "connection" in command.flags:
            return execute_within(self, args)  # It says that this is not possible.
        reply = self._do(args, command)
        self.room -= len(reply)
        return reply

    def _do(self, args: list[bytes], command: Command) -> bytes:
        if not (self.below.whole or command.first_key):
            return _NOT_ALL
        self.left = self.room
        writes = "write" in command.flags
        reply = guarded(self, args, command.apply if writes else None)
        keys = () if command.name in ANY_KEYS else keys_of(command, args)
        self.touched.update(keys or (*self.reads, *self.dirty))
        if writes and reply[:1] != b"-":
            if command.name in _DIFFERENT:
                self.effects += _as_it_came_out(command.name, args, reply)
            else:
                self.effects.append(args)
        return reply


class SpeculativeResult(NamedTuple):
    """What commands would do. reads, writes: keys that they have looked at, and changed. effects: those that
    change something, so that they do the same again."""

    replies: list[bytes]
    reads: set[bytes]
    writes: set[bytes]
    effects: list[list[bytes]]


def try_out(
    below: CommandContext, commands: Sequence[list[bytes] | bytes], now_ms: int, index: int
) -> SpeculativeResult:
    """Carry out commands as if it were that time and that entry of the log. Bytes are a reply that is known.
    Raises `CommandError` where the entry has looked at too much already."""
    below.visit(0)
    plain = [given for given in commands if given[0] in PLAIN_SET and len(given) == 3]
    if len(plain) == len(commands):  # What is there makes no difference.
        effects = cast("list[list[bytes]]", plain)
        return SpeculativeResult([OK] * len(effects), set(), {args[1] for args in effects}, effects)
    trial = Overlay(below)
    trial.speak(below.protocol)
    trial.now_ms, trial.index = now_ms, index
    trial.made, trial.visited = below.made, below.visited
    replies = [given if isinstance(given, bytes) else trial.do(given) for given in commands]
    below.made, below.visited = trial.made, trial.visited
    writes = set(trial.dirty)
    return SpeculativeResult(replies, trial.reads.keys() - writes, writes, trial.effects)


_DIFFERENT = frozenset({b"SPOP", b"XADD"})
"""Commands that may do something else when they are carried out again."""


def _place_of_id(args: list[bytes]) -> int:
    """Where XADD has the id of the new entry: behind its options."""
    at = 2
    while (word := args[at].upper()) in (b"NOMKSTREAM", b"MAXLEN", b"MINID", b"LIMIT"):
        at += 1 if word == b"NOMKSTREAM" else 3 if args[at + 1] in (b"=", b"~") else 2
    return at


def _as_it_came_out(name: bytes, args: list[bytes], reply: bytes) -> list[list[bytes]]:
    """A command that does elsewhere what this one has done here."""
    if name == b"SPOP":
        reader = hiredis.Reader()
        reader.feed(reply)
        found = reader.gets()
        members = [found] if isinstance(found, bytes) else list(found or ())
        return [[b"SREM", args[1], *members]] if members else []
    if name == b"XADD" and reply[:1] == b"$" and reply[1:2] != b"-":
        at = _place_of_id(args)
        return [[*args[:at], reply[reply.index(b"\n") + 1 : -2], *args[at + 1 :]]]
    return [args]
