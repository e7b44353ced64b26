"""Formats register operations for explanations."""

from comity.checkers.datatypes.register import READS
from comity.checkers.history import Operation


def value_of(o: Operation) -> str:
    """Format the value read or written, with its key if any: `x=4`, `nothing`."""
    value = o.result if o.f in READS else o.value
    text = "nothing" if value is None else repr(value)
    return text if o.key is None else f"{o.key}={text}"


def describe_operation(o: Operation) -> str:
    """Format an operation with its process: `process 3's write of x=4`."""
    return f"process {o.process}'s {o.f} of {value_of(o)}"
