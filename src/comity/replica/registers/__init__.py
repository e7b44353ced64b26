"""Building blocks shared by the protocols that replicate each key separately.

A `RegisterCore` implements a protocol's rules and owns components that never refer back to it.
`DurabilityTracker` tracks which writes are durable, and `Report` collects diagnostics.
"""

from comity.replica.registers.core import Handler, RegisterCore, unsupported_level
from comity.replica.registers.durability import CLIENT, DurabilityTracker
from comity.replica.report import Report

__all__ = ["CLIENT", "DurabilityTracker", "Handler", "RegisterCore", "Report", "unsupported_level"]
