"""Exercise 4: a linearizability checker. Instructions: `comity manual course/4-checker`.

Run `comity grade checker` to test your solution.
"""

from typing import Any


def linearizable(history: list[dict[str, Any]]) -> bool:
    """Return whether the history is linearizable for one register with initial value 0.

    The operations are sorted by start time. For example:

    {"kind": "write", "expected": None, "value": 1,    "result": None, "start": 10, "end": 40}
    {"kind": "read",  "expected": None, "value": None, "result": 1,    "start": 21, "end": 31}
    {"kind": "cas",   "expected": 1,    "value": 2,    "result": True, "start": 52, "end": 72}

    If an operation never returned, its end and result are None.
    """
    raise NotImplementedError
