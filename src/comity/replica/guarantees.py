"""Machine-readable consistency, availability and latency guarantees of a replication protocol."""

import msgspec

ANYWHERE = "anywhere"
"""Available on any replica, even an isolated one."""
MAJORITY = "majority"
"""Available on the side of a partition with a majority of the replicas, or, for a protocol with views, a
majority of the metadata group.
"""
QUORUM = "quorum"
"""Available on any side of a partition that has a quorum of the key's replicas."""
STAND_INS = "stand-ins"
"""Available on any side of a partition with a quorum of any of the keyspace's nodes (sloppy quorum)."""
PRIMARY = "primary"
"""Available on the primary's side of a partition, and on the majority side after failover."""

KNOWN = "known"
"""Available as for `QUORUM`, and also on a lone replica whose local state suffices for the request."""

PLACES = (ANYWHERE, MAJORITY, QUORUM, STAND_INS, PRIMARY, KNOWN)
"""The possible answers to where an operation is available during a partition."""

YES = "yes"
NO = "no"
SOME = "some"
"""The availability verdict, besides `YES` and `NO`, when it depends on how many replicas, or which, are on
that side of a partition.
"""

RoundTrips = tuple[float, float]
"""The (minimum, maximum) number of sequential round trips between replicas, depending on which replica gets
the request. A one-way message counts 0.5. Assumes no failures, contention or queueing.
"""


class LevelGuarantees(msgspec.Struct, frozen=True, kw_only=True):
    """The cost and availability of requests at one consistency level.

    The quorums count the replicas that an operation waits for, including the local one. `reads` and `writes`
    say where it is available during a partition (one of `PLACES`). `stale` is True if a read may miss a write
    that was acknowledged before the read began.
    """

    read_quorum: int
    write_quorum: int
    read_round_trips: RoundTrips
    write_round_trips: RoundTrips
    reads: str
    writes: str
    stale: bool


class Guarantees(msgspec.Struct, frozen=True, kw_only=True):
    """The guarantees of a keyspace, given its protocol, options and number of replicas.

    - `levels`: the supported consistency levels. The first is the strongest and the default.
    - `refusals`: for each unsupported level, the reason and an alternative.
    - `partition`: the CAP class, "C" or "A". `otherwise` is the PACELC class without a partition, "C" or "L".
      `pacelc_reason` explains both.
    - The quorums, round trips, `reads`, `writes` and `stale`: as in `LevelGuarantees`, for the first level.
      `weaker` has them for the levels that differ.
    - `crash_faults`, `byzantine_faults`: the number of faulty replicas tolerated.
    - `control_group`: whether failover needs a new view from the metadata group, and thus its majority.
    - `failover_ns`: the approximate outage on the majority side after a failure, excluding detection by the
      metadata group.
    - `convergence_ns`: the approximate time from the last fault until all replicas agree, excluding data
      transfer.
    - `loses`: whether an acknowledged write may be lost or silently overwritten without a disk failure.
      `loss_entries` and `loss_bytes` bound the loss (0 for unbounded).
    - `loss`, `staleness`: text that describes possible data loss and stale reads.
    - `minority`, `majority`: text that describes each side of a partition.
    - `clocks`: the assumptions about clocks, "" for none.
    - `holders`: the number of nodes that store each key, 0 for all replicas.
    - `trust`: the nodes that a client must trust, "" for all.
    """

    levels: tuple[str, ...]
    refusals: dict[str, str] = {}
    partition: str
    otherwise: str
    pacelc_reason: str
    read_quorum: int
    write_quorum: int
    crash_faults: int
    byzantine_faults: int = 0
    read_round_trips: RoundTrips
    write_round_trips: RoundTrips
    loss: str
    staleness: str
    minority: str
    majority: str
    reads: str = MAJORITY
    writes: str = MAJORITY
    stale: bool = False
    weaker: dict[str, LevelGuarantees] = {}
    control_group: bool = False
    failover_ns: int = 0
    convergence_ns: int = 0
    loses: bool = False
    loss_entries: int = 0
    loss_bytes: int = 0
    clocks: str = ""
    holders: int = 0
    trust: str = ""

    def at(self, level: str) -> LevelGuarantees:
        """Return the guarantees at `level`. Raises `KeyError` if the level is not supported."""
        if level not in self.levels:
            raise KeyError(level)
        return self.weaker.get(level) or LevelGuarantees(
            read_quorum=self.read_quorum,
            write_quorum=self.write_quorum,
            read_round_trips=self.read_round_trips,
            write_round_trips=self.write_round_trips,
            reads=self.reads,
            writes=self.writes,
            stale=self.stale,
        )

    def on_minority(self, level: str, replicas: int, *, writes: bool) -> str:
        """Return whether a minority partition serves reads (or writes) at `level`: `YES`, `NO` or `SOME`."""
        return self._availability(level, range(1, replicas // 2 + 1), replicas, writes, majority=False)

    def on_majority(self, level: str, replicas: int, *, writes: bool) -> str:
        """Return whether a majority partition serves reads (or writes) at `level`, after failover."""
        return self._availability(
            level, range(replicas // 2 + 1, replicas + 1), replicas, writes, majority=True
        )

    def _availability(self, level: str, sizes: range, replicas: int, writes: bool, *, majority: bool) -> str:
        """Return `YES`, `NO` or `SOME`: whether a side of a partition serves the request, over all `sizes`
        (in nodes) that the side may have.
        """
        service = self.at(level)
        place, quorum = (
            (service.writes, service.write_quorum) if writes else (service.reads, service.read_quorum)
        )
        replica_count = self.holders or replicas
        found = set()
        for size in sizes:
            if place == QUORUM:
                low, high = max(0, replica_count - (replicas - size)), min(size, replica_count)
                found |= {present >= quorum for present in (low, high)}
            elif place == STAND_INS:
                found.add(size >= quorum)
            elif place == PRIMARY:
                found |= {majority, True}
            elif place == KNOWN:
                found |= {size >= quorum, True}
            else:
                found.add(majority or place == ANYWHERE)
        if found == {True}:
            return YES
        return SOME if True in found else NO


def weaker_reads(write_quorum: int, write_round_trips: RoundTrips) -> dict[str, LevelGuarantees]:
    """Return the guarantees of a replicated log at the levels below linearizable.

    Writes are unchanged. Reads use one replica's applied state, which is always a prefix of the log.
    """
    service = LevelGuarantees(
        read_quorum=1,
        write_quorum=write_quorum,
        read_round_trips=(0, 0),
        write_round_trips=write_round_trips,
        reads=ANYWHERE,
        writes=MAJORITY,
        stale=True,
    )
    return dict.fromkeys(("sequential", "causal", "session", "eventual"), service)


def log_staleness(eager_commit: bool, commit_notify_ns: int) -> str:
    """Describe how stale the reads of a log may be, given how soon its leader announces a commit."""
    delay = "one event-loop iteration" if eager_commit else spelled(commit_notify_ns)
    return (
        "linearizable reads are never stale. Weaker reads return what the local replica has applied, "
        f"which usually lags by one network message plus {delay}"
    )


def of_majorities(
    replicas: int, *, round_trips: RoundTrips, log: bool = False, failover_ns: int = 0
) -> Guarantees:
    """Return the guarantees of a linearizable protocol whose reads and writes all wait for a majority.

    `log` means that the protocol replicates a log, and so also offers the levels of `weaker_reads`.
    """
    majority = replicas // 2 + 1
    trips = round_trips if replicas > 1 else (0, 0)
    weaker = weaker_reads(majority, trips) if log else {}
    return Guarantees(
        levels=("linearizable", *weaker),
        weaker=weaker,
        partition="C",
        otherwise="C",
        pacelc_reason="every read and write waits for a majority of the replicas",
        read_quorum=majority,
        write_quorum=majority,
        crash_faults=replicas - majority,
        read_round_trips=trips,
        write_round_trips=trips,
        failover_ns=failover_ns,
        loss="no acknowledged write is lost as long as a majority of the replicas keep their disks",
        staleness="linearizable reads are never stale",
        minority="writes and linearizable reads fail at the request deadline",
        majority=f"service resumes within about {spelled(failover_ns)}"
        if failover_ns
        else "service continues without interruption",
    )


def of_all_replicas(
    replicas: int, *, read: RoundTrips, write: RoundTrips, lease_wait_ns: int, drift_ppm: int
) -> Guarantees:
    """Return the guarantees of a log whose writes wait for all replicas in the metadata group's view.

    `lease_wait_ns` is how long a new view waits for the read leases of the old one, or 0 without leases.
    """
    alone = replicas == 1
    weaker = weaker_reads(replicas, write)
    return Guarantees(
        levels=("linearizable", *weaker),
        weaker=weaker,
        partition="C",
        otherwise="C",
        pacelc_reason="every write waits for all active replicas",
        read_quorum=1 if lease_wait_ns else replicas,
        write_quorum=replicas,
        crash_faults=replicas - 1,
        read_round_trips=read,
        write_round_trips=write,
        control_group=True,
        failover_ns=0 if alone else lease_wait_ns,
        clocks=f"clock drift must stay within {drift_ppm:,} ppm; otherwise a lease read may be stale"
        if lease_wait_ns and not alone
        else "",
        loss=(
            "no acknowledged write is lost as long as one active replica keeps its disk. A write that "
            "returned an error or no reply may or may not have taken effect"
        ),
        staleness="linearizable reads are never stale",
        minority="writes and linearizable reads fail at the request deadline",
        majority=(
            "the side with a majority of the metadata group continues with the active replicas that it can "
            "reach; one is enough. Service resumes once that group has detected the failure"
            + (f" and the leases have expired ({spelled(lease_wait_ns)})" if lease_wait_ns else "")
        ),
    )


_UNITS = ((3_600_000_000_000, "h"), (60_000_000_000, "min"), (1_000_000_000, "s"), (1_000_000, "ms"))


def spelled(duration_ns: int) -> str:
    """Format a duration for display, such as "600 ms", "1.5 s" or "30 min"."""
    for unit_ns, name in _UNITS:
        if duration_ns >= unit_ns:
            return f"{duration_ns / unit_ns:.4g} {name}"
    return f"{duration_ns / 1_000_000:.4g} ms"


def counted(count: int, noun: str) -> str:
    """Format a count with its noun, such as "1 replica" or "2 replicas"."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"
