"""Which of a seed's injected faults take effect. Shrinking leaves some out."""

import random
import re
from collections.abc import Collection, Sequence

NONE = "none"


class Strike:
    """One turn of `inject_faults`. It has its own random numbers, so that leaving it out changes no other."""

    def __init__(self, selection: Selection, number: int, seed: float) -> None:
        self._selection, self._number = selection, number
        self.random = random.Random(seed)
        self._loss_count = 0

    def admit(self) -> bool:
        """Decide whether its fault takes effect."""
        return self._selection.admit(str(self._number))

    def admit_loss(self) -> bool:
        """Decide whether the next reply that it would lose is lost."""
        self._loss_count += 1
        return self._selection.admit(f"{self._number}.{self._loss_count}")


class Selection:
    """Labels the faults of `inject_faults`: "3" is the third, and "3.2" the second reply that it loses."""

    def __init__(self) -> None:
        self.only: Collection[str] | None = None
        """The labels of the faults that take effect, or None for all."""
        self.admitted: list[str] = []
        self._count = 0

    def next_strike(self, seed: float) -> Strike:
        """Return the next turn."""
        self._count += 1
        return Strike(self, self._count, seed)

    def admit(self, label: str) -> bool:
        """Decide whether a fault takes effect, and note it if so."""
        if self.only is not None and label not in self.only:
            return False
        self.admitted.append(label)
        return True


def format_labels(labels: Sequence[str]) -> str:
    """Return the text that `parse_labels` reads."""
    return ",".join(labels) or NONE


def parse_labels(text: str) -> list[str]:
    """Return the labels in a text such as "2,5.1" or "none". Raises `ValueError`."""
    labels = [] if text == NONE else text.split(",")
    if not all(re.fullmatch(r"[1-9][0-9]*(\.[1-9][0-9]*)?", label) for label in labels):
        raise ValueError(f"expected the faults from a report, such as 2,5.1 or {NONE}, not {text!r}")
    return labels
