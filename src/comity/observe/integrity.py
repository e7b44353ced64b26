"""A node's summary of scrubbing and repair, which every operator tool and alert reads."""

import msgspec

DAMAGED, DIVERGED, NO_MAJORITY = "damaged", "diverged", "no-majority"
INCOMPLETE, REPAIRING, REPAIR_WAITS = "incomplete", "repairing", "repair-waits"
KINDS = (NO_MAJORITY, REPAIR_WAITS, REPAIRING, DAMAGED, DIVERGED, INCOMPLETE)
"""The kinds of finding, most serious first. Damage under repair is reported as the repair."""


class IntegrityFinding(msgspec.Struct, frozen=True):
    """Something that keeps the data from being known as intact. It names no key."""

    kind: str
    """One of `KINDS`."""
    subject: str
    """Such as `node 2` or `keyspace orders`."""
    text: str


class IntegrityStatus(msgspec.Struct, frozen=True):
    """The age, progress and result of one node's scrub, and the repairs that it knows of."""

    period_s: int = 0
    """The time within which all data is to be read, or 0 if scrubs run only on request."""
    age_s: int = 0
    """The age of the oldest result. Before the first result, the time since the node could first scrub."""
    has_result: bool = False
    """Whether the files have ever been verified."""
    uncompared: int = 0
    """The number of shards that are to be compared, and never have been."""
    compares: bool = False
    """Whether replicas are compared, which starts when the upgrade is finalized."""
    is_running: bool = False
    percent: int = 0
    """The progress of a running scrub."""
    findings: tuple[IntegrityFinding, ...] = ()
    repairs: int = 0
    """The number of repairs that this node has completed."""
    last_repair: str = ""
    """The cause of the last repair."""
    evidence: str = ""
    """The directory with the files that the last repair replaced."""
    is_extended: bool = False
    """Whether the scrub may outlast the period, because that is the default and the scrub is advancing."""

    @property
    def is_overdue(self) -> bool:
        """Whether some data has not been read in time."""
        return 0 < self.period_s < self.age_s and not self.is_extended

    def counts_by_kind(self) -> dict[str, int]:
        """Return the number of findings of each kind."""
        return {kind: sum(finding.kind == kind for finding in self.findings) for kind in KINDS}
