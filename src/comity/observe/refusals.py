"""The lasting reasons for which a node does not take writes. `Readiness` has a check for each.

A test sorts each error that clients can get, and each reason why they wait, into one of these or into those
that pass by themselves.
"""

from enum import StrEnum


class Refusal(StrEnum):
    """The values of `Availability.cause`. Of several that hold, the first is reported."""

    NODE = "node"
    """The node is starting, stopping, stalled, outdated or no member, or cannot write its audit log."""
    BACKEND = "backend"
    REPLICAS = "replicas"
    DISK = "disk"
    SCRIPT = "script"
    MAXMEMORY = "maxmemory"
    PAUSE = "pause"
    WRITE_BLOCK = "write-block"
    STANDBY = "standby"


POLICIES = frozenset({Refusal.MAXMEMORY, Refusal.PAUSE, Refusal.WRITE_BLOCK, Refusal.STANDBY})
"""These follow from a setting or an operator's command. The node and its replicas work meanwhile."""

REFUSAL_REMEDIES: dict[str, str] = {
    Refusal.DISK: "Free some space, or enlarge or repair the disk. The node resumes by itself.",
    Refusal.SCRIPT: "Wait for the script, or end it with SCRIPT KILL or FUNCTION KILL.",
    Refusal.MAXMEMORY: "Delete keys, or use `comity config set` to raise the keyspace's maxmemory or to "
    "choose a maxmemory-policy that can evict its keys.",
    Refusal.PAUSE: "Wait for the pause to end, or send CLIENT UNPAUSE.",
}
"""The next step for each cause that no other problem of the verdict explains."""
