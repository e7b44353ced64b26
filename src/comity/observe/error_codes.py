"""The error codes under which metrics and statuses count errors."""

from collections.abc import Mapping

# fmt: off
ERROR_CODES = (
    "BADCURSOR", "BUSY", "BUSYGROUP", "BUSYKEY", "CLUSTERDOWN", "CROSSSLOT", "ERR", "EXECABORT", "FAILED",
    "INDETERMINATE", "INVALIDOBJ", "LOADING", "MISCONF", "MOVED", "NOAUTH", "NOGROUP", "NOPERM", "NOPROTO",
    "NOQUORUM", "NOSCRIPT", "NOTBUSY", "OOM", "READONLY", "REPLACED", "TRYAGAIN", "UNBLOCKED", "WRONGPASS",
    "WRONGTYPE",
)
# fmt: on
"""The error codes whose counters start at 0. `rate` misses the events that create a series."""


def known_code(word: str) -> str:
    """Return an error's first word if it is one of comity's codes, and otherwise ERR. A script can begin an
    error with any word, such as a key.
    """
    return word if word in ERROR_CODES else "ERR"


def by_known_code(counts: Mapping[str, int]) -> dict[str, int]:
    """Add up counts by the first word of an error to counts by `known_code`."""
    totals: dict[str, int] = {}
    for word, count in counts.items():
        totals[known_code(word)] = totals.get(known_code(word), 0) + count
    return totals
