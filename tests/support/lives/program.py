"""The source of a small program in each of its releases.

Every write adds "NUMBER:AMOUNT " to the account's history, and returns that history. The history is one
string, so a small state stays small.
"""

from dataclasses import dataclass

RECORDS = {
    "Plain": "class {}:",
    "Data": "@dataclass\nclass {}:",
    "Frozen": "@dataclass(frozen=True)\nclass {}:",
    "Slots": "@dataclass(slots=True)\nclass {}:",
    "Tuple": "class {}(NamedTuple):",
    "Message": "class {}(Struct):",
    "FrozenMessage": "class {}(Struct, frozen=True):",
}
KINDS = (*RECORDS, "Colour")
FAULTS = {
    "raises": "return self._book(number, hwole(amount))",
    "raises halfway": "self._book(number, 0); return hwole(amount)",
    "wrong result": "return self._book(number, 1000 + amount)",
    "wrong state": "self.balance += 1000; return self._book(number, whole(amount) - {fee})",
}

_ACCOUNT = """
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple
from msgspec import Struct
from comity.blocks import read_only

PLAN = {{"seats": [1, 20]}}

class Account:
    {attribute}

    def __init__(self):
        self.history, self.balance = "", 0
        self.records, self.plans, self.tags = {{}}, [], set()
        self.stock = list(range({stock}))

    def _book(self, number, amount):
        self.balance += amount
        self.stock = self.stock[1:] + self.stock[:1]
        self.history += f"{{number}}:{{amount}} "
        return self.history

    def deposit(self, number, amount):
        {deposit}

    def withdraw(self, number, amount):
        if amount > self.balance:
            raise OverflowError(self.history)
        return self._book(number, -amount)

    def keep(self, number, kind, record):
        self.records[kind] = record
        return self._book(number, 0)

    def subscribe(self, number{parameter}):
        self.plans = [*self.plans[:2], PLAN]
        return self._book(number, 0)

    def tag(self, number):
        self.tags ^= {{number % 7 * 64}}  # They collide, so a restored set has another order.
        return self._book(number, 0), {order}(self.tags)

    def stumble(self, number):
        raise OverflowError(self._book(number, 0))

    def overreach(self, number, ending):
        self._book(number, {edition})
        machine.strike(ending)

    @read_only
    def audit(self):
        return self.history, self.balance, self.records, len(self.stock)
"""
_BONUS = """
    def bonus{}(self, number, amount):
        return self._book(number, amount)
"""
_PLAIN_INIT = """
    def __init__(self, number, **rest):
        vars(self).update(number=number, **rest)
"""


@dataclass(frozen=True)
class Release:
    stock: int = 0
    """The number of values that only make the state large."""
    fee: int = 0
    """The rule: what `deposit` deducts."""
    fault: str = ""
    bonuses: int = 0
    """The number of added methods."""
    grown: frozenset = frozenset()
    """What has gained a field or the like: some of `KINDS`, "Account", and the method "subscribe"."""
    renamed: frozenset = frozenset()
    balance: str = "balance"
    """The name of that field."""
    edition: int = 0
    """Changes only the code of `overreach`, so that the copies vote on its calls."""

    def features(self):
        """What a call may need, and another release may lack."""
        return self.grown | {f"bonus{n}" for n in range(self.bonuses)}

    def name_of(self, kind):
        return f"New{kind}" if kind in self.renamed else kind

    def top(self):
        """The module up to the line that creates the copy."""
        deposit = FAULTS.get(self.fault, "return self._book(number, whole(amount) - {fee})")
        account = _ACCOUNT.format(
            attribute="note = ''" if "Account" in self.grown else "",
            parameter=", note=''" if "subscribe" in self.grown else "",
            stock=self.stock,
            order="sorted" if self.stock else "list",  # Only a digest of the state excuses another result.
            edition=self.edition,
            deposit=deposit.format(fee=self.fee),
        ).replace("Account", self.name_of("Account"))
        account = account.replace("self.balance", f"self.{self.balance}")
        renamed = [self._record(kind) for kind in KINDS if kind in self.renamed]
        return "\n".join([account, *map(_BONUS.format, range(self.bonuses)), *renamed])

    def bottom(self):
        """The rest of the module."""
        records = [self._record(kind) for kind in KINDS if kind not in self.renamed]
        return "\n".join(["def whole(amount):\n    return int(amount)", *records])

    def _record(self, kind):
        if kind == "Colour":
            lines, added = ["class {}(Enum):", "    RED = 1"], "    BLUE = 2"
        else:
            lines, added = [RECORDS[kind], "    number: int"], "    note: str = ''"
        if kind in self.grown:
            lines.append(added)
        if kind == "Plain":
            lines.append(_PLAIN_INIT)
        return "\n".join(lines).format(self.name_of(kind))
