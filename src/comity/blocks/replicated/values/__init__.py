"""Encodes, copies and digests the state and the arguments. It knows nothing of calls or logs."""

from comity.blocks.replicated.values.classes import SCALARS
from comity.blocks.replicated.values.codec import Codec
from comity.blocks.replicated.values.fields import Fields
from comity.blocks.replicated.values.packing import MAX_DEPTH
from comity.blocks.replicated.values.unpacking import UnknownClassError

__all__ = ["MAX_DEPTH", "SCALARS", "Codec", "Fields", "UnknownClassError"]
