"""How many siblings, which are concurrent values of one key, a keyspace can hold."""

from collections.abc import Mapping

from comity.protocols.quorum.arithmetic import SIBLINGS
from comity.protocols.quorum.options import QuorumOptions


def max_values(replication: str, options: Mapping[str, object]) -> int:
    """Return the number of values that a key keeps. Raises `ValueError` if an option is no number."""
    if replication != "quorum" or options.get("conflicts") != SIBLINGS:
        return 1
    return int(str(options.get("max_siblings", QuorumOptions().max_siblings)))


def describe_loss(name: str, before: int, after: int) -> str:
    """Return what a keyspace loses when its `max_values` changes, or ""."""
    if after >= before:
        return ""
    kept = "value" if after == 1 else f"{after} values"
    return f"this change would keep only the newest {kept} of each key in '{name}', and drop older siblings"
