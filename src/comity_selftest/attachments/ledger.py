"""The model of a list that only grows. Each element is unique, so a reply tells its place in the order."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from comity.simulator.errors import ViolationFound


@dataclass
class ListModel:
    """What clients know of one list in one backend. A copy is the model of a dump taken at that moment."""

    key: str
    length: int = 0
    """The greatest length in any reply. A request's `floor` is this number at the time of sending."""
    sent: set[str] = field(default_factory=set)
    """The elements whose writes have been sent and not refused."""
    _elements: dict[int, str] = field(default_factory=dict)
    _positions: dict[str, int] = field(default_factory=dict)

    @property
    def last(self) -> str:
        """The element that has brought the list to `length`."""
        return self._elements[self.length]

    def on_pushed(self, element: str, length: int, floor: int) -> None:
        """Check the length that an acknowledged write has returned."""
        self._check_length(length - 1, floor)
        self._place(element, length)

    def on_read(self, elements: Sequence[str], floor: int) -> None:
        """Check a reply with the whole list."""
        self._check_length(len(elements), floor)
        for position, element in enumerate(elements, 1):
            self._place(element, position)

    def on_refused(self, element: str) -> None:
        """Note that a write has failed for certain."""
        self.sent.remove(element)
        if element in self._positions:
            raise ViolationFound("elements", f"{self.key} has {element}, whose write was refused")

    def _check_length(self, length: int, floor: int) -> None:
        if length < floor:
            raise ViolationFound("elements", f"{self.key} has {length} elements, after it had {floor}")

    def _place(self, element: str, position: int) -> None:
        if element not in self.sent:
            raise ViolationFound("elements", f"{self.key} has {element}, which was refused or sent elsewhere")
        if (first := self._positions.setdefault(element, position)) != position:
            raise ViolationFound("elements", f"{self.key} has {element} both at {first} and at {position}")
        if (other := self._elements.setdefault(position, element)) != element:
            raise ViolationFound("elements", f"{self.key} has both {other} and {element} at {position}")
        self.length = max(self.length, position)
