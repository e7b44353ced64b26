"""What protocols of registers have in common: the parts that each of their cores owns.

A core (`RegisterCore`) has the rules of its protocol, its parts keep the books. A part never knows the core:
it returns what the core must say, adds an effect, or changes its own state. `DurabilityTracker`
knows which turns are
durable, `Report` what people are told.
"""

from comity.replica.registers.core import Handler, RegisterCore
from comity.replica.registers.durability import CLIENT, DurabilityTracker
from comity.replica.registers.report import Report

__all__ = ["CLIENT", "DurabilityTracker", "Handler", "RegisterCore", "Report"]
