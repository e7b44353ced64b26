"""What the load's clients have written, and so what a read may return.

Each key or hash field has one writer at a time, so its writes are ordered and no search is needed.
"""

import re
from base64 import b64encode
from collections import defaultdict
from dataclasses import dataclass, field
from hashlib import shake_128

from comity.simulator.errors import ViolationFound

VALUE_LABEL = re.compile(rb"<(\d+) of (\d+)>")
"""The serial number and the size of a value. They come last, because the slow log repeats its start."""


@dataclass(slots=True)
class Register:
    """The writes to one key or field."""

    positions: dict[str | None, int] = field(default_factory=lambda: {None: 0})
    """The serial number of each value that was sent and not rejected."""
    newest_seen: int = 0
    """The highest serial number that was acknowledged or read."""
    unknown: set[str | None] = field(default_factory=set)
    """The values whose writes may take effect at any time."""
    may_vanish: bool = False
    """Whether the key may expire or be evicted."""


class Ledger:
    """The registers of one run by name, which is a key, or a key and a field with a space between them."""

    def __init__(self) -> None:
        self.registers: defaultdict[str, Register] = defaultdict(Register)
        self._serial = 0

    def begin_write(self, name: str, size: int, may_vanish: bool = False) -> str:
        """Return a unique value of about `size` bytes, which hardly compresses."""
        self._serial += 1
        label = f"<{self._serial} of {size}>"
        filler = shake_128(label.encode()).digest(max(0, size - len(label)) * 3 // 4)
        value = b64encode(filler).decode() + label
        register = self.registers[name]
        register.positions[value], register.may_vanish = self._serial, may_vanish
        return value

    def end_write(self, name: str, value: str, outcome: str) -> None:
        """Record a write's outcome: "ok", "fail" or "info" (unknown)."""
        register = self.registers[name]
        if outcome == "ok":
            register.newest_seen = max(register.newest_seen, register.positions[value])
        elif outcome == "fail":
            del register.positions[value]
        else:
            register.unknown.add(value)

    def check_read(self, name: str, value: str | None, oldest: int) -> None:
        """Check the result of a read that was sent when the register's `newest_seen` was `oldest`."""
        register = self.registers[name]
        if value in register.unknown or (value is None and register.may_vanish):
            return
        position = register.positions.get(value, -1)
        if position < oldest:
            why = "no accepted write has that value" if position < 0 else f"write {oldest} had replaced it"
            raise ViolationFound("data", f"a read of {name} returned {value and value[-24:]!r}, but {why}")
        register.newest_seen = max(register.newest_seen, position)
