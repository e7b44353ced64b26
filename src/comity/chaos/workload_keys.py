"""Key selection for workloads. Few keys are active, to create contention, and they rotate to keep histories
short.

    register:N   SET with unique values, GET, compare-and-set by WATCH, MULTI, EXEC
    counter:N    INCR, GET
    log:N        APPEND of unique elements, GET
    ledger:N     written once, and read back at the end
"""

import enum
import itertools
import random
import threading


class Kind(enum.StrEnum):
    """The type of a workload key, which determines its operations. It appears in the key name."""

    REGISTER = "register"
    COUNTER = "counter"
    LOG = "log"
    """A string to which unique elements are appended."""
    LEDGER = "ledger"
    """A key that is written only once, so that a lost write is visible in the final read."""


def kind_of(key: str) -> Kind:
    """Return the type of a workload key, parsed from its name."""
    return Kind(key.split(":")[-2])


class Keys:
    """A thread-safe source of workload keys.

    `active` keys of each type are in use at a time, and each is replaced after `operations_per_key`
    operations. Ledger keys are the exception: each is used only once.
    """

    def __init__(self, active: int = 4, operations_per_key: int = 100, prefix: str = "") -> None:
        self._prefix = prefix
        self._lock = threading.Lock()
        self._numbers = itertools.count(1)
        self._operations_per_key = operations_per_key
        self._uses_by_key: dict[str, int] = {}
        self._active_keys = {
            kind: [self._new_key(kind) for _ in range(active)] for kind in Kind if kind is not Kind.LEDGER
        }

    def _new_key(self, kind: Kind) -> str:
        key = f"{self._prefix}{kind}:{next(self._numbers)}"
        self._uses_by_key[key] = 0
        return key

    def pick(self, kind: Kind, rng: random.Random) -> str:
        """Return a random active key of the given type and count its use. For the write-once ledger type,
        always return a new key.
        """
        with self._lock:
            if kind is Kind.LEDGER:
                return f"{self._prefix}{kind}:{next(self._numbers)}"
            keys = self._active_keys[kind]
            place = rng.randrange(len(keys))
            key = keys[place]
            self._uses_by_key[key] += 1
            if self._uses_by_key[key] >= self._operations_per_key:
                keys[place] = self._new_key(kind)
            return key
