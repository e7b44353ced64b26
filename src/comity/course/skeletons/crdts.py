"""Sheet 3: replicas that never wait. The exercise is docs/course/3-crdts.md.

comity grade crdts
"""

from typing import Any


class Counter:
    """Counts up and down."""

    def __init__(self, me: int, n: int) -> None:
        self.me, self.n = me, n

    def add(self, amount: int) -> None:
        """The amount may be negative."""
        raise NotImplementedError

    def read(self) -> int:
        """The sum of all amounts that this replica has heard of."""
        raise NotImplementedError

    def state(self) -> Any:
        """What another replica needs, made of what JSON can carry."""
        raise NotImplementedError

    def merge(self, state: Any) -> None:
        """Take in what `state` has returned at any replica, at any earlier time."""
        raise NotImplementedError


class Register:
    """Keeps concurrent writes side by side."""

    def __init__(self, me: int, n: int) -> None:
        self.me, self.n = me, n

    def write(self, value: str) -> None:
        """Replace all values that this replica has heard of."""
        raise NotImplementedError

    def read(self) -> list[str]:
        """The values that were not replaced, each once, in any order."""
        raise NotImplementedError

    def state(self) -> Any:
        """What another replica needs, made of what JSON can carry."""
        raise NotImplementedError

    def merge(self, state: Any) -> None:
        """Take in what `state` has returned at any replica, at any earlier time."""
        raise NotImplementedError


class Set:
    """An addition wins over a concurrent removal."""

    def __init__(self, me: int, n: int) -> None:
        self.me, self.n = me, n

    def add(self, item: str) -> None:
        """A new addition, even if the item is there."""
        raise NotImplementedError

    def remove(self, item: str) -> None:
        """Undo the additions of the item that this replica has heard of, if any."""
        raise NotImplementedError

    def read(self) -> list[str]:
        """The items, each once, in any order."""
        raise NotImplementedError

    def state(self) -> Any:
        """What another replica needs, made of what JSON can carry."""
        raise NotImplementedError

    def merge(self, state: Any) -> None:
        """Take in what `state` has returned at any replica, at any earlier time."""
        raise NotImplementedError
