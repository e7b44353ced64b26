"""Whether a keyspace can be read and written at one node. `Readiness` decides that."""

from collections import defaultdict
from collections.abc import Mapping

import msgspec

from comity.observe.refusals import REFUSAL_REMEDIES

MAX_LISTED_KEYSPACES = 10


class Availability(msgspec.Struct, frozen=True):
    """What a node can do now with all keys of a keyspace, at the keyspace's consistency level."""

    reads: bool = True
    writes: bool = True
    reason: str = ""
    """Why it cannot read, or else why it cannot write."""
    is_intended: bool = False
    """Whether only one of the `POLICIES` is in the way."""
    cause: str = ""
    """The `Refusal` that `reason` describes."""
    needs_attention: bool = False
    """Whether that policy is a fault all the same, as `maxmemory` is."""

    @property
    def is_operational(self) -> bool:
        """Whether at most a policy, such as `maxmemory`, is in the way. Maintenance need not wait for it."""
        return (self.reads and self.writes) or self.is_intended

    @property
    def is_faulty(self) -> bool:
        """Whether an operator must act."""
        return self.needs_attention or not self.is_operational


def describe_faults(keyspaces: Mapping[str, Availability]) -> list[str]:
    """Return a phrase for each kind of fault, such as "cannot write a, b: the disk is full"."""
    names_by_fault: dict[Availability, list[str]] = defaultdict(list)
    for name, each in keyspaces.items():
        if each.is_faulty:
            names_by_fault[each].append(name)
    return [
        f"cannot {'write' if each.reads else 'read' if each.writes else 'read or write'} "
        f"{list_keyspaces(names)}: {each.reason}"
        for each, names in names_by_fault.items()
    ]


def describe_refusals(keyspaces: Mapping[str, Availability]) -> dict[str, str]:
    """Describe by cause the faults that have a remedy of their own."""
    phrases = {
        str(cause): describe_faults({name: each for name, each in keyspaces.items() if each.cause == cause})
        for cause in REFUSAL_REMEDIES
    }
    return {cause: "; ".join(each) for cause, each in phrases.items() if each}


def list_keyspaces(names: list[str]) -> str:
    """Join the first few names, and count the rest."""
    rest = len(names) - MAX_LISTED_KEYSPACES
    return ", ".join(names[:MAX_LISTED_KEYSPACES]) + (f" and {rest:,} more" if rest > 0 else "")
