"""Exercise 3: CRDTs. Instructions: `comity manual course/3-crdts`.

Run `comity grade crdts` to test your solution.
"""

from typing import Any


class Counter:
    """A counter that supports increments and decrements (PN-counter)."""

    def __init__(self, me: int, n: int) -> None:
        self.me, self.n = me, n

    def add(self, amount: int) -> None:
        """Add the amount, which may be negative."""
        raise NotImplementedError

    def read(self) -> int:
        """Return the sum of all amounts that this replica has observed."""
        raise NotImplementedError

    def state(self) -> Any:
        """Return the JSON-serializable state to send to another replica."""
        raise NotImplementedError

    def merge(self, state: Any) -> None:
        """Merge a state from any replica. It may be stale or a duplicate."""
        raise NotImplementedError


class Register:
    """A multi-value register, which keeps all concurrent writes."""

    def __init__(self, me: int, n: int) -> None:
        self.me, self.n = me, n

    def write(self, value: str) -> None:
        """Replace all values that this replica has observed."""
        raise NotImplementedError

    def read(self) -> list[str]:
        """Return the values that have not been overwritten, without duplicates, in any order."""
        raise NotImplementedError

    def state(self) -> Any:
        """Return the JSON-serializable state to send to another replica."""
        raise NotImplementedError

    def merge(self, state: Any) -> None:
        """Merge a state from any replica. It may be stale or a duplicate."""
        raise NotImplementedError


class Set:
    """An observed-remove set (OR-Set). An add wins over a concurrent remove."""

    def __init__(self, me: int, n: int) -> None:
        self.me, self.n = me, n

    def add(self, item: str) -> None:
        """Add the item. This counts as a new add even if the item is already present."""
        raise NotImplementedError

    def remove(self, item: str) -> None:
        """Cancel the adds of the item that this replica has observed, if any."""
        raise NotImplementedError

    def read(self) -> list[str]:
        """Return the items, without duplicates, in any order."""
        raise NotImplementedError

    def state(self) -> Any:
        """Return the JSON-serializable state to send to another replica."""
        raise NotImplementedError

    def merge(self, state: Any) -> None:
        """Merge a state from any replica. It may be stale or a duplicate."""
        raise NotImplementedError
