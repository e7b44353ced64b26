"""A plain Python object with a copy in each of several processes; see docs/library/replicated-objects.md.

The calls are kept in a stream (`entries`), which every copy applies in order. The store supplies consensus
and durability. `copy` has the protocol and performs no I/O, so `threaded` and `simulated` run the same code.
`ledger` says what the copies have agreed on, `replay` holds the user's code to it, and `replica` connects the
two. `format_1` serves objects that have not been upgraded.
"""

from comity.blocks.replicated.calls import CopyStoppedError, DivergedError
from comity.blocks.replicated.encodings import Encoding
from comity.blocks.replicated.handle import ReplicatedObject
from comity.blocks.replicated.methods import read_only
from comity.blocks.replicated.status import CopyStatus
from comity.client.errors import NotDoneError, UnknownOutcomeError

__all__ = [
    "CopyStatus",
    "CopyStoppedError",
    "DivergedError",
    "Encoding",
    "NotDoneError",
    "ReplicatedObject",
    "UnknownOutcomeError",
    "read_only",
]
