"""The requests to a revisioned map, and a model that keeps a full copy of the data for each revision.

It shares no code with the store. Leases have no revisions, so `leases` judges them.
"""

import operator
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

Words = tuple[object, ...]


class Pair(NamedTuple):
    """A name and its value, in the order of a reply. As an event, version 0 is a deletion."""

    name: str
    value: str
    create: int
    mod: int
    version: int
    lease: int


State = dict[str, Pair]


class Contents(NamedTuple):
    """What a copy of a map holds."""

    state: State
    leases: dict[int, int]
    """The TTL of each lease, in seconds."""
    revision: int = 0
    """The revision that was copied, or 0 if the copy does not tell."""


class Span(NamedTuple):
    """One name, or all that begin with it."""

    name: str
    is_prefix: bool = False

    def has(self, name: str) -> bool:
        """Return whether a name is in the span."""
        return name.startswith(self.name) if self.is_prefix else name == self.name

    def select(self, state: State) -> list[Pair]:
        """Return the pairs in the span, by name."""
        return [state[name] for name in sorted(state) if self.has(name)]

    def words(self) -> Words:
        """Return the arguments that name the span."""
        return (self.name, "PREFIX") if self.is_prefix else (self.name,)

    def bounds(self) -> Words:
        """Return the first name of the span and, if there is one, a name that ends it."""
        return (self.name, self.name + ("~" if self.is_prefix else "\0")) if self.name else ("",)


class Put(NamedTuple):
    """Stores a value, which no other request has."""

    name: str
    value: str
    lease: int = 0


class Delete(NamedTuple):
    """Deletes a span."""

    span: Span


class Range(NamedTuple):
    """Reads a span at a revision, or with 0 at the latest."""

    span: Span
    revision: int = 0
    limit: int = 0


class Comparison(NamedTuple):
    """A condition on a numeric field of one name. The fields of a missing name are 0."""

    name: str
    field: str
    relation: str
    operand: int

    def holds(self, state: State) -> bool:
        """Return whether the condition is true."""
        actual = getattr(state[self.name], self.field) if self.name in state else 0
        return RELATIONS[self.relation](actual, self.operand)


class Txn(NamedTuple):
    """Runs one of two lists of requests, in one revision."""

    comparisons: tuple[Comparison, ...]
    then: tuple[Put | Delete | Range, ...]
    otherwise: tuple[Put | Delete | Range, ...]


Request = Put | Delete | Range | Txn
RELATIONS: dict[str, Callable[[int, int], bool]] = {
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    ">": operator.gt,
}


def words_of(request: Request) -> Iterator[object]:
    """Yield a request as it is written in a transaction."""
    if isinstance(request, Put):
        yield from ("PUT", request.name, request.value, "LEASE", request.lease, "PREV")
    elif isinstance(request, Delete):
        yield from ("DELETE", *request.span.words())
    elif isinstance(request, Range):
        yield from ("RANGE", *request.span.words(), "REV", request.revision, "LIMIT", request.limit)
    else:
        yield "TXN"
        for each in request.comparisons:
            yield from ("IF", each.name, each.field.upper(), each.relation, each.operand)
        for word, branch in (("THEN", request.then), ("ELSE", request.otherwise)):
            if branch:
                yield word
                for step in branch:
                    yield from words_of(step)


class Execution:
    """What a request does to the data of a revision: its `reply`, its `events`, and the next `state`."""

    def __init__(self, request: Request, state: State, revision: int) -> None:
        self.state, self._revision = dict(state), revision
        self.events: list[Pair] = []
        self.reply = self._run(request)

    @property
    def _header(self) -> int:
        return self._revision + bool(self.events)

    def _run(self, request: Request) -> list[Any]:
        if isinstance(request, Put):
            return self._put(request)
        if isinstance(request, Txn):
            has_succeeded = all(each.holds(self.state) for each in request.comparisons)
            replies = [self._run(each) for each in (request.then if has_succeeded else request.otherwise)]
            return [self._header, int(has_succeeded), replies]
        found = request.span.select(self.state)
        if isinstance(request, Range):
            page = found[: request.limit or None]
            return [self._header, len(found), int(len(page) < len(found)), "", [list(each) for each in page]]
        for pair in found:
            del self.state[pair.name]
            self.events.append(deletion_of(pair.name, self._revision + 1))
        return [self._header, len(found), "", []]

    def _put(self, put: Put) -> list[Any]:
        revision, old = self._revision + 1, self.state.get(put.name)
        create, version = (old.create, old.version + 1) if old else (revision, 1)
        self.state[put.name] = Pair(put.name, put.value, create, revision, version, put.lease)
        self.events.append(self.state[put.name])
        return [revision, list(old)] if old else [revision]


def deletion_of(name: str, revision: int) -> Pair:
    """Return the event of a deletion."""
    return Pair(name, "", 0, revision, 0, 0)


def after(state: State, events: list[Pair]) -> State:
    """Return the data after some events."""
    changed = state | {each.name: each for each in events}
    return {name: pair for name, pair in changed.items() if pair.version}
