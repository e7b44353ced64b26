"""The parts of a parsed path, and what each of them selects (RFC 9535, section 2).

The work that they count decides where log entries end, so it is part of what a logged command does.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import compress
from operator import getitem
from typing import Any, NamedTuple, Protocol

from comity.store.errors import LimitError
from comity.store.types.json import rendering
from comity.store.types.json.documents import CHARACTERS_PER_VISIT, are_equal

MAX_VISITS = 4_000_000
"""The values that a path may visit in any document."""
FREE_VISITS, VISITS_PER_BYTE = 100_000, 4
"""A smaller document has a lower limit, so that a path whose matches multiply is rejected quickly."""
VISITS_PER_SEGMENT, VISITS_PER_MATCH = 4, 2
VISITS_PER_STEP = VISITS_PER_SEGMENT + 1 + VISITS_PER_MATCH
"""What `select` counts for a single name or index that matches."""
MAX_MATCHES = 1_000_000
"""The values that a path, or any beginning of it, may match."""
VISITS_PER_CHARGE = 8192
"""A long evaluation is charged in steps, so that the command can report its progress."""
TOO_MANY_VISITS = (
    b"ERR the JSON path visits more than %d values, the limit for this document; use a narrower path"
)
TOO_MANY_MATCHES = b"ERR the JSON path matches more than %d values; use a narrower path" % MAX_MATCHES

NOTHING: Any = object()
"""The value of a query that matches nothing."""


class Matches(NamedTuple):
    """Selected values, each of which is `parent[step]`. The root has `None` for both.

    There is one list for each property, because an object for each match would cost more than the selection.
    """

    parents: list[Any]
    steps: list[Any]
    """Members' names, or indexes that are not negative."""
    values: list[Any]
    depths: list[int]
    """The number of arrays and objects around each value."""

    def where(self, flags: list[bool]) -> Matches:
        """Return the matches whose flag is true."""
        return self if all(flags) else Matches._make(list(compress(each, flags)) for each in self)


class Walk:
    """The evaluation of a path on one document."""

    __slots__ = ("_charge", "_charged", "_limit", "_text_bytes", "matchers", "root", "visits")

    def __init__(self, root: Any, charge: Callable[[int], None], text_bytes: int = 0) -> None:
        """`text_bytes` is the length of the document's compact text, if the caller knows it."""
        self.root, self._text_bytes = root, text_bytes
        self.visits = self._charged = 0
        self._charge = charge
        self._limit = FREE_VISITS
        self.matchers: dict[tuple[str, str], Callable[[str, Walk], bool]] = {}
        """The regular expressions whose compilation has been counted; see `regexes`."""

    def visit(self, count: int) -> None:
        """Count work that is about to be done, or raise `LimitError`."""
        if self.visits + count > self._limit:  # Few paths get here, so the size is not computed before.
            text_bytes = self._text_bytes or len(rendering.compact(self.root))
            self._limit = min(FREE_VISITS + VISITS_PER_BYTE * text_bytes, MAX_VISITS)
            if self.visits + count > self._limit:
                raise LimitError(TOO_MANY_VISITS % self._limit)
        self.visits += count
        if self.visits - self._charged >= VISITS_PER_CHARGE:
            self.settle()

    def settle(self) -> None:
        """Charge the visits that are not charged yet."""
        owed, self._charged = self.visits - self._charged, self.visits
        self._charge(owed)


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
        return None if self.descends or len(self.selectors) > 1 else _step_of(self.selectors[0])


def _with_descendants(values: list[Any], depths: list[int], walk: Walk) -> tuple[list[Any], list[int]]:
    """Return the arrays and objects among the values, each followed by those inside it, as in the text."""
    found: list[Any] = []
    found_depths: list[int] = []
    for value, depth in zip(values, depths, strict=True):
        if value.__class__ is dict or value.__class__ is list:
            _descend(value, depth, found, found_depths, walk)
    return found, found_depths


def _descend(container: Any, depth: int, found: list[Any], depths: list[int], walk: Walk) -> None:
    walk.visit(1 + len(container))
    found.append(container)
    depths.append(depth)
    for child in container.values() if container.__class__ is dict else container:
        if child.__class__ is dict or child.__class__ is list:
            _descend(child, depth + 1, found, depths, walk)


def select(segments: Iterable[Segment], start: Any, walk: Walk) -> Matches:
    """Apply segments to a value, one after the other."""
    parents: list[Any] = [None]
    steps: list[Any] = [None]
    values, depths = [start], [0]
    for selectors, descends in segments:
        if not values:
            break
        containers, outer_depths = _with_descendants(values, depths, walk) if descends else (values, depths)
        walk.visit(VISITS_PER_SEGMENT + len(containers) * len(selectors))
        parents, steps, depths = [], [], []
        if len(containers) > 1 and len(selectors) == 1 and isinstance(name := _step_of(selectors[0]), str):
            has_name = [each.__class__ is dict and name in each for each in containers]
            parents = list(compress(containers, has_name))
            _count_matches(0, len(parents), walk)
            steps, depths = [name] * len(parents), [depth + 1 for depth in compress(outer_depths, has_name)]
        else:
            for container, depth in zip(containers, outer_depths, strict=True):
                if container.__class__ is dict or container.__class__ is list:
                    for selector in selectors:
                        if found := selector.steps(container, walk):
                            _count_matches(len(steps), count := len(found), walk)
                            steps += found
                            parents += [container] * count
                            depths += [depth + 1] * count
        values = list(map(getitem, parents, steps))
    return Matches(parents, steps, values, depths)


def follow(steps: Sequence[Any], start: Any) -> Matches | None:
    """Return the match of some names and indexes, as `select` would, or None if they match nothing."""
    parent, step, value = None, None, start
    for wanted in steps:
        parent, step = value, wanted
        if parent.__class__ is list and step.__class__ is int and -len(parent) <= step < len(parent):
            step %= len(parent)
        elif parent.__class__ is not dict or step not in parent:
            return None
        value = parent[step]
    return Matches([parent], [step], [value], [len(steps)])


def _step_of(selector: Selector) -> str | int | None:
    return selector.step if isinstance(selector, Child) else None


def _count_matches(earlier: int, count: int, walk: Walk) -> None:
    if earlier + count > MAX_MATCHES:
        raise LimitError(TOO_MANY_MATCHES)
    walk.visit(VISITS_PER_MATCH * count)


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
            return select(self.segments, value, walk).values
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
    if left.__class__ is int or left.__class__ is float:
        return right.__class__ is not bool and bool(left == right)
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
