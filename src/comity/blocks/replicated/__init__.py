"""A plain Python object with a copy in each of several processes; see docs/library/replicated-objects.md.

The calls are kept in a stream, which every copy applies in order. The store supplies consensus and
durability. README.md describes the layers and the protocol.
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
