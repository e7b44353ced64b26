"""A set whose order follows neither addresses nor the hashes of strings, which differ between runs."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any


class _PassesForSet(type):
    """Lets tables of types, such as those of serializers, find the entry of `set`."""

    def __eq__(cls, other: object) -> bool:
        return other is cls or other is set

    def __hash__(cls) -> int:
        return hash(set)


def _in_order(items: Iterable[Any]) -> Iterable[Any]:
    """A built-in set has lost its order, but one of strings can be sorted."""
    if type(items) is set or type(items) is frozenset:
        return sorted(items) if all(type(each) is str for each in items) else items
    return items


def _derived(name: str) -> Callable[..., Any]:
    """Return a method that gives the result of its namesake, in the order of the operands."""
    method = getattr(set, name)

    def derive(self: OrderedSet, /, *others: Any) -> Any:
        others = tuple(list(each) if isinstance(each, Iterator) else each for each in others)
        candidates = [
            *self._order,
            *self,
            *(item for each in others if isinstance(each, Iterable) for item in _in_order(each)),
        ]
        if (result := method(self, *others)) is NotImplemented:
            return result
        if result is None or result is self:
            self._order = dict.fromkeys([item for item in candidates if item in self])
            return result
        return OrderedSet(item for item in candidates if item in result)

    return derive


class OrderedSet(set[Any], metaclass=_PassesForSet):
    """Iterates in the order of insertion. Integers keep Python's order, which is the same in each run."""

    __slots__ = ("_order",)

    def __init__(self, items: Iterable[Any] = (), /) -> None:
        self._order = dict.fromkeys(_in_order(items))
        super().__init__(iter(self._order))

    def __iter__(self) -> Iterator[Any]:
        if all(type(each) is int for each in super().__iter__()):
            return super().__iter__()
        if len(self._order) != len(self):  # Compiled code has bypassed the methods.
            self._order = dict.fromkeys(each for each in (*self._order, *super().__iter__()) if each in self)
        return iter(self._order)

    def __repr__(self) -> str:
        return f"{{{', '.join(map(repr, self))}}}" if self else "set()"

    def __reduce__(self) -> tuple[Any, ...]:
        return set, (list(self),)

    def add(self, item: Any, /) -> None:
        super().add(item)
        self._order[item] = None

    def update(self, *others: Iterable[Any]) -> None:
        for other in others:
            added = dict.fromkeys(_in_order(other))
            super().update(iter(added))
            self._order.update(added)

    def __ior__(self, other: Any) -> Any:  # type: ignore[misc]
        if not isinstance(other, set | frozenset):
            return NotImplemented
        self.update(other)
        return self

    def discard(self, item: Any, /) -> None:
        if item in self:
            self.remove(item)

    def remove(self, item: Any, /) -> None:
        super().remove(item)
        self._order.pop(frozenset(item) if isinstance(item, set) else item, None)

    def pop(self) -> Any:
        for item in self:
            self.remove(item)
            return item
        return super().pop()  # It raises the usual error.

    def clear(self) -> None:
        super().clear()
        self._order.clear()

    def copy(self) -> OrderedSet:
        return OrderedSet(self)

    union, __or__, __ror__ = map(_derived, ("union", "__or__", "__ror__"))
    intersection, __and__, __rand__ = map(_derived, ("intersection", "__and__", "__rand__"))
    difference, __sub__, __rsub__ = map(_derived, ("difference", "__sub__", "__rsub__"))
    symmetric_difference, __xor__, __rxor__ = map(_derived, ("symmetric_difference", "__xor__", "__rxor__"))
    intersection_update, __iand__ = map(_derived, ("intersection_update", "__iand__"))
    difference_update, __isub__ = map(_derived, ("difference_update", "__isub__"))
    symmetric_difference_update, __ixor__ = map(_derived, ("symmetric_difference_update", "__ixor__"))


OrderedSet.__name__ = "set"
