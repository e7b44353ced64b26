"""Sheet 4: a checker of linearizability. The exercise is docs/course/4-checker.md.

comity grade checker
"""

from typing import Any


def linearizable(history: list[dict[str, Any]]) -> bool:
    """Whether one register, 0 at first, could have given these answers. The list is sorted by start.

    {"kind": "write", "expected": None, "value": 1,    "result": None, "start": 10, "end": 40}
    {"kind": "read",  "expected": None, "value": None, "result": 1,    "start": 21, "end": 31}
    {"kind": "cas",   "expected": 1,    "value": 2,    "result": True, "start": 52, "end": 72}

    Of an operation that was never answered, end and result are None.
    """
    raise NotImplementedError
