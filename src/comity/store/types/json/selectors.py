"""The parts of a parsed path, and what each of them selects (RFC 9535, section 2).

The work that they count decides where log entries end, so it is part of what a logged command does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from comity.store.errors import LimitError
from comity.store.types.json.documents import CHARACTERS_PER_VISIT, are_equal

MAX_VISITS = 4_000_000
"""The values that the paths of one command may visit in one document."""
MAX_MATCHES = 1_000_000
"""The values that a path, or any beginning of it, may match."""
TOO_MANY_VISITS = b"ERR the JSON path visits more than %d values; use a narrower path" % MAX_VISITS
TOO_MANY_MATCHES = b"ERR the JSON path matches more than %d values; use a narrower path" % MAX_MATCHES

NOTHING: Any = object()
"""The value of a query that matches nothing."""


class Match(NamedTuple):
    """A selected value, which is `parent[step]`. The root has `None` for both."""

    parent: Any
    step: Any
    """A member's name, or an index that is not negative."""
    value: Any
    depth: int
    """The number of arrays and objects around the value."""


class Walk:
    """The evaluation of paths on one document."""

    __slots__ = ("root", "visits")

    def __init__(self, root: Any) -> None:
        self.root = root
        self.visits = 0

    def visit(self, count: int) -> None:
        """Count work that is about to be done, or raise `LimitError`."""
        if self.visits + count > MAX_VISITS:
            raise LimitError(TOO_MANY_VISITS)
        self.visits += count


class Selector(Protocol):
    def steps(self, container: Any, walk: Walk) -> Sequence[Any]:
        """Return the names or indexes of the selected children of an array or object."""


class Test(Protocol):
    def holds(self, current: Any, walk: Walk) -> bool:
        """Whether a filter's condition is true for the value `@`."""


class Operand(Protocol):
    def values(self, current: Any, walk: Walk) -> Sequence[Any]:
        """Return the values of one side of a comparison: usually one, or none."""


@dataclass(frozen=True, slots=True)
class Child:
    """`.name`, `['name']` or `[index]`."""

    step: str | int

    def steps(self, container: Any, walk: Walk) -> Sequence[Any]:
        step = self.step
        if container.__class__ is dict:
            return (step,) if step in container else ()
        if isinstance(step, int) and -len(container) <= step < len(container):
            return (step % len(container),)
        return ()


@dataclass(frozen=True, slots=True)
class Wildcard:
    def steps(self, container: Any, walk: Walk) -> Sequence[Any]:
        return list(container) if container.__class__ is dict else range(len(container))


@dataclass(frozen=True, slots=True)
class Slice:
    start: int | None
    end: int | None
    stride: int | None

    def steps(self, container: Any, walk: Walk) -> Sequence[Any]:
        if container.__class__ is dict or self.stride == 0:
            return ()
        return range(len(container))[self.start : self.end : self.stride]


@dataclass(frozen=True, slots=True)
class Filter:
    test: Test
    visits: int
    """The work of one test, apart from what its parts count themselves."""

    def steps(self, container: Any, walk: Walk) -> Sequence[Any]:
        walk.visit(len(container) * self.visits)
        children = container.items() if container.__class__ is dict else enumerate(container)
        holds = self.test.holds
        return [step for step, child in children if holds(child, walk)]


class Segment(NamedTuple):
    selectors: tuple[Selector, ...]
    descends: bool = False
    """Whether it starts with `..`, and so applies to all descendants too."""

    @property
    def only_step(self) -> str | int | None:
        """The name or index, if the segment consists of just that."""
        first = self.selectors[0]
        is_plain = not self.descends and len(self.selectors) == 1
        return first.step if is_plain and isinstance(first, Child) else None


def _with_descendants(containers: list[tuple[Any, int]], walk: Walk) -> list[tuple[Any, int]]:
    """Return each container with its depth, followed by those inside it, in the order of the text."""
    found = []
    pending = containers[::-1]
    while pending:
        found.append(pending.pop())
        container, depth = found[-1]
        walk.visit(1 + len(container))
        for child in reversed(container.values() if container.__class__ is dict else container):
            if child.__class__ is dict or child.__class__ is list:
                pending.append((child, depth + 1))
    return found


def find(segments: Iterable[Segment], start: Any, walk: Walk) -> list[Match]:
    """Apply segments to a value, one after the other."""
    matches = [Match(None, None, start, 0)]
    for selectors, descends in segments:
        containers = [
            (value, depth)
            for _, _, value, depth in matches
            if value.__class__ is dict or value.__class__ is list
        ]
        if not containers:
            return []
        if descends:
            containers = _with_descendants(containers, walk)
        walk.visit(len(containers) * len(selectors))
        # Count first, so that a path past a limit fails before its matches are built.
        selected = []
        count = 0
        for container, depth in containers:
            for selector in selectors:
                if steps := selector.steps(container, walk):
                    count += len(steps)
                    if count > MAX_MATCHES:
                        raise LimitError(TOO_MANY_MATCHES)
                    selected.append((container, steps, depth + 1))
        walk.visit(2 * count)
        matches = [
            Match(parent, step, parent[step], depth) for parent, steps, depth in selected for step in steps
        ]
    return matches


# -- filters


@dataclass(frozen=True, slots=True)
class Constant:
    value: Any

    def values(self, current: Any, walk: Walk) -> Sequence[Any]:
        return (self.value,)


@dataclass(frozen=True, slots=True)
class Query:
    """A path inside a filter. As a test, it holds if it matches anything."""

    is_relative: bool
    segments: tuple[Segment, ...]
    only_steps: tuple[Any, ...] | None
    """The names and indexes, if the path has nothing else. The filter counts these visits in advance."""

    def values(self, current: Any, walk: Walk) -> Sequence[Any]:
        value = current if self.is_relative else walk.root
        if self.only_steps is None:
            return [match.value for match in find(self.segments, value, walk)]
        for step in self.only_steps:
            if value.__class__ is dict:
                if step not in value:
                    return ()
            elif not (value.__class__ is list and step.__class__ is int and -len(value) <= step < len(value)):
                return ()
            value = value[step]
        return (value,)

    def holds(self, current: Any, walk: Walk) -> bool:
        return bool(self.values(current, walk))


FUNCTIONS: dict[str, Callable[[Sequence[Any]], Sequence[Any]]] = {
    "count": lambda values: (len(values),),
    "length": lambda values: [len(value) for value in values if isinstance(value, str | list | dict)],
    "value": lambda values: values if len(values) == 1 else (),
}


@dataclass(frozen=True, slots=True)
class Call:
    name: str
    argument: Operand

    def values(self, current: Any, walk: Walk) -> Sequence[Any]:
        return FUNCTIONS[self.name](self.argument.values(current, walk))


def _is_equal(left: Any, right: Any, walk: Walk) -> bool:
    return are_equal(left, right, walk.visit, mixes_numbers=True)


def _is_less(left: Any, right: Any, walk: Walk) -> bool:
    if left.__class__ is str and right.__class__ is str:
        walk.visit(min(len(left), len(right)) // CHARACTERS_PER_VISIT)
    elif left.__class__ not in (int, float) or right.__class__ not in (int, float):
        return False
    return bool(left < right)


RELATIONS: dict[str, Callable[[Any, Any, Walk], bool]] = {
    "==": _is_equal,
    "<": _is_less,
    ">": lambda left, right, walk: _is_less(right, left, walk),
    "<=": lambda left, right, walk: _is_less(left, right, walk) or _is_equal(left, right, walk),
    ">=": lambda left, right, walk: _is_less(right, left, walk) or _is_equal(left, right, walk),
}


@dataclass(frozen=True, slots=True)
class Comparison:
    """If a side has several values, which RFC 9535 forbids, any one of them suffices, as in RedisJSON."""

    left: Operand
    relation: str
    right: Operand

    def holds(self, current: Any, walk: Walk) -> bool:
        lefts = self.left.values(current, walk) or (NOTHING,)
        rights = self.right.values(current, walk) or (NOTHING,)
        is_related = RELATIONS[self.relation]
        if len(lefts) == len(rights) == 1:
            return is_related(lefts[0], rights[0], walk)
        walk.visit(2 * len(lefts) * len(rights))
        return any(is_related(left, right, walk) for left in lefts for right in rights)


@dataclass(frozen=True, slots=True)
class Not:
    test: Test

    def holds(self, current: Any, walk: Walk) -> bool:
        return not self.test.holds(current, walk)


@dataclass(frozen=True, slots=True)
class Junction:
    """Tests joined by `||`, where one that holds decides, or by `&&`, where one that fails decides."""

    tests: tuple[Test, ...]
    deciding: bool

    def holds(self, current: Any, walk: Walk) -> bool:
        for test in self.tests:
            if test.holds(current, walk) is self.deciding:
                return self.deciding
        return not self.deciding
