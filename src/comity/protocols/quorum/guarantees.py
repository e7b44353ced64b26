"""The guarantees and costs of a quorum keyspace, derived from N, R and W."""

from comity.protocols.quorum.arithmetic import SIBLINGS, Quorums, quorum_promise, quorums_of
from comity.protocols.quorum.options import QuorumOptions
from comity.replica import CAUSAL, EVENTUAL, LINEARIZABLE, SEQUENTIAL, SESSION, Guarantees
from comity.replica.guarantees import QUORUM, STAND_INS, LevelGuarantees, RoundTrips, counted, spelled

ATOMIC_MODES_TEXT = "raft, paxos, chain or primary-backup"


def promise(options: QuorumOptions, replicas: int) -> Guarantees:
    """Return the guarantees of a quorum keyspace with these options on `replicas` nodes."""
    quorums = quorums_of(replicas, options.n, options.r, options.w)
    strongest = quorum_promise(quorums.n, quorums.r, quorums.w, options.sloppy, options.conflicts).level
    services = {
        LINEARIZABLE: _linearizable(options, quorums, replicas),
        SESSION: _session(options, quorums, replicas),
        EVENTUAL: _eventual(options, quorums, replicas),
    }
    order = tuple(services)
    levels = order[order.index(strongest) :]
    first = services[strongest]
    # PACELC "A": the keyspace is only eventual, and a minority partition can still form a read or write
    # quorum.
    gives_up_consistency = (
        strongest == EVENTUAL and min(quorums.r, quorums.w) <= replicas // 2 and replicas > 1
    )
    return Guarantees(
        levels=levels,
        refusals=_refusals(options, quorums, strongest),
        partition="A" if gives_up_consistency else "C",
        otherwise="C" if strongest == LINEARIZABLE else "L",
        pacelc_reason=_pacelc_reason(options, quorums, strongest),
        read_quorum=first.read_quorum,
        write_quorum=first.write_quorum,
        crash_faults=(replicas if options.sloppy else quorums.n) - max(first.read_quorum, first.write_quorum),
        read_round_trips=first.read_round_trips,
        write_round_trips=first.write_round_trips,
        reads=first.reads,
        writes=first.writes,
        stale=first.stale,
        weaker={level: services[level] for level in levels[1:]},
        convergence_ns=0 if replicas == 1 else options.anti_entropy_ns * (replicas - 1),
        loses=strongest != LINEARIZABLE,
        clocks=(
            f"clock skew must stay below {spelled(options.tombstone_grace_ns)}; otherwise deleted keys may "
            "reappear"
            + (
                ". At the session and eventual levels, the concurrent write with the latest timestamp wins"
                if options.conflicts != SIBLINGS
                else ""
            )
        ),
        holders=quorums.n,
        loss=_loss(options, quorums, strongest),
        staleness=_staleness(options, quorums, strongest, replicas),
        minority=_minority(options, quorums, replicas, first),
        majority=_majority(options, quorums, first),
    )


# -- costs


def _phase_round_trips(need: int, quorums: Quorums, replicas: int) -> RoundTrips:
    """Return the (min, max) round trips of a phase that needs `need` responses.

    Replicas are contacted in parallel. A quorum of one needs none if the coordinator is a replica of the key.
    """
    if need > 1:
        return (1, 1)
    return (0, 0 if quorums.n == replicas else 1)


def _overlapping_read(quorums: Quorums) -> int:
    """Return the size of a read quorum that cannot miss an acknowledged write."""
    return max(quorums.r, quorums.min_overlapping_read)


def _read_with_write_back(quorums: Quorums, replicas: int) -> RoundTrips:
    """Return the round trips of a read that writes back unless W replicas reported the same copy."""
    need = _overlapping_read(quorums)
    ask, store = _phase_round_trips(need, quorums, replicas), _phase_round_trips(quorums.w, quorums, replicas)
    return (ask[0] + (store[0] if need < quorums.w else 0), ask[1] + store[1])


def _linearizable(options: QuorumOptions, quorums: Quorums, replicas: int) -> LevelGuarantees:
    """Describe the linearizable level (ABD), at which a write first queries for the highest tag."""
    ask = _phase_round_trips(_overlapping_read(quorums), quorums, replicas)
    store = _phase_round_trips(quorums.w, quorums, replicas)
    return LevelGuarantees(
        read_quorum=_overlapping_read(quorums),
        write_quorum=quorums.w,
        read_round_trips=_read_with_write_back(quorums, replicas),
        write_round_trips=(ask[0] + store[0], ask[1] + store[1]),
        reads=QUORUM,
        writes=QUORUM,
        stale=False,
    )


def _blind_write(options: QuorumOptions, quorums: Quorums, replicas: int, need: int) -> RoundTrips:
    """Return the round trips of a session or eventual write.

    It has one phase, or two if it first queries `need` replicas. A delete does that, and so does a write with
    siblings whose coordinator is not a replica of the key.
    """
    ask, store = _phase_round_trips(need, quorums, replicas), _phase_round_trips(quorums.w, quorums, replicas)
    return (store[0], ask[1] + store[1])


def _session(options: QuorumOptions, quorums: Quorums, replicas: int) -> LevelGuarantees:
    """Describe the session level. Reads overlap every write quorum, but with last-writer-wins a write tagged
    by a slow clock can lose to an older one.
    """
    return LevelGuarantees(
        read_quorum=_overlapping_read(quorums),
        write_quorum=quorums.w,
        read_round_trips=_read_with_write_back(quorums, replicas),
        write_round_trips=_blind_write(options, quorums, replicas, _overlapping_read(quorums)),
        reads=QUORUM,
        writes=QUORUM,
        stale=options.conflicts != SIBLINGS,
    )


def _eventual(options: QuorumOptions, quorums: Quorums, replicas: int) -> LevelGuarantees:
    """Describe the eventual level, at which a read returns the newest of R copies without writing back."""
    place = STAND_INS if options.sloppy else QUORUM
    return LevelGuarantees(
        read_quorum=quorums.r,
        write_quorum=quorums.w,
        read_round_trips=_phase_round_trips(quorums.r, quorums, replicas),
        write_round_trips=_blind_write(options, quorums, replicas, quorums.r),
        reads=place,
        writes=place,
        stale=options.sloppy or not quorums.overlap or options.conflicts != SIBLINGS,
    )


# -- explanations for users


def _refusals(options: QuorumOptions, quorums: Quorums, strongest: str) -> dict[str, str]:
    """Return, for each unsupported consistency level, the reason and what to use instead."""
    by_key = "each key is replicated independently, so writes to different keys are not ordered"
    refusals = {
        SEQUENTIAL: f"{by_key}. Use {ATOMIC_MODES_TEXT}"
        + (", or request linearizable, which is stronger" if strongest == LINEARIZABLE else ""),
        CAUSAL: f"{by_key}. Use gossip, {ATOMIC_MODES_TEXT}"
        + (", or request linearizable, which is stronger" if strongest == LINEARIZABLE else ""),
    }
    if strongest == EVENTUAL:
        refusals[SESSION] = _why_only_eventual(options, quorums)
    if strongest != LINEARIZABLE:
        refusals[LINEARIZABLE] = (
            _why_only_eventual(options, quorums)
            if strongest == EVENTUAL
            else "conflicts=siblings keeps concurrent writes as multiple values. Set "
            f"conflicts=last-writer-wins, or use {ATOMIC_MODES_TEXT}"
        )
    return refusals


def _why_only_eventual(options: QuorumOptions, quorums: Quorums) -> str:
    reasons = []
    if not quorums.overlap:
        reasons.append(
            f"R+W = {quorums.r + quorums.w} <= N = {quorums.n}, so a read may miss an acknowledged write; "
            f"raise R+W to {quorums.n + 1}"
        )
    if options.sloppy:
        reasons.append(
            "sloppy quorums store writes on fallback nodes, which a read may not contact; set sloppy=false"
        )
    return "; ".join([*reasons, f"or use {ATOMIC_MODES_TEXT}"])


def _pacelc_reason(options: QuorumOptions, quorums: Quorums, strongest: str) -> str:
    sums = f"R+W = {quorums.r + quorums.w} {'>' if quorums.overlap else '<='} N = {quorums.n}"
    if strongest == LINEARIZABLE:
        return (
            f"{sums}, so read and write quorums overlap. Every request waits for its quorum, and a side of "
            "a partition without one returns errors"
        )
    if strongest == SESSION:
        return (
            f"{sums}, so read and write quorums overlap, and a side of a partition without a quorum returns "
            "errors. A write does not read the current version first, so concurrent writes become siblings"
        )
    text = f"{sums}, so a read may miss a write" if not quorums.overlap else sums
    if options.sloppy:
        text += (
            ". Sloppy quorums use fallback nodes in place of unreachable replicas, so read and write "
            "quorums may not overlap"
        )
    return text + (
        f". A request waits for at most {counted(max(quorums.r, quorums.w), 'replica')}, and succeeds on "
        "any side of a partition that has enough of them"
    )


def _loss(options: QuorumOptions, quorums: Quorums, strongest: str) -> str:
    """Explain when an acknowledged write can be lost."""
    disks = (
        f"an acknowledged write survives as long as fewer than {counted(quorums.w, 'replica')} of its key "
        "permanently lose their disks"
        if quorums.w > 1
        else "an acknowledged write is lost if its replica loses its disk before replicating it"
    )
    if strongest == LINEARIZABLE:
        return disks + (
            ". A write that returned an error or no reply may or may not have taken effect. At the session "
            "and eventual levels, the concurrent write with the latest timestamp overwrites the others"
        )
    parts = [disks]
    if options.conflicts == SIBLINGS:
        parts.append(
            f"up to {options.max_siblings} concurrent writes are kept as siblings, and beyond that the "
            "oldest are dropped. A write supersedes the values that its connection has read, or all that "
            "its node finds if the connection has not read the key recently"
        )
    else:
        parts.append(
            "the concurrent write with the latest timestamp overwrites the others, even if they were "
            "acknowledged"
        )
    if options.sloppy:
        parts.append(
            "a write that only a fallback node holds (a hint) is dropped after "
            f"{spelled(options.hint_expiry_ns)}, or when that node holds more than {options.hint_entries:,} "
            "hints"
        )
    return "; ".join(parts)


def _staleness(options: QuorumOptions, quorums: Quorums, strongest: str, replicas: int) -> str:
    if replicas == 1:
        return "reads are never stale with one replica"
    spread = (
        "eventual reads usually lag by one network message. If a replica misses a write, it stays stale "
        "until "
        + ("read repair or " if options.read_repair else "")
        + f"anti-entropy updates it (one peer every {spelled(options.anti_entropy_ns)}). During a "
        "partition, the lag grows until the partition heals"
    )
    if strongest == EVENTUAL:
        return spread
    if strongest == SESSION:
        return f"session reads see every write that W replicas acknowledged; {spread}"
    return f"linearizable reads are never stale; {spread}"


def _minority(options: QuorumOptions, quorums: Quorums, replicas: int, first: LevelGuarantees) -> str:
    """Explain what clients can do on the minority side of a partition. `first` is the strongest level."""
    if replicas == 1:
        return "not applicable: the keyspace has only one replica"
    nodes = "nodes of the keyspace" if options.sloppy else f"of a key's {quorums.n} replicas"
    text = (
        f"reads need {first.read_quorum} {nodes} and writes need {first.write_quorum}. Requests without a "
        "quorum fail at the request deadline"
    )
    if options.sloppy and quorums.n < replicas:
        text += ". So does a read that reaches neither a replica of its key nor a hint for it"
    if first.read_quorum > first.write_quorum:
        text += (
            ". A write needs the read quorum too if it is linearizable, deletes, or makes a sibling at a "
            "node that does not hold the key"
        )
    elif first.read_quorum < first.write_quorum and quorums.overlap and not options.sloppy:
        text += ". Above the eventual level, a read needs the write quorum too, to write its result back"
    return text


def _majority(options: QuorumOptions, quorums: Quorums, first: LevelGuarantees) -> str:
    """Explain what clients can do on the majority side of a partition."""
    text = "the same quorums apply. No failover is needed, because there is no leader"
    if options.sloppy:
        return text + ". Fallback nodes deliver their writes when the partition heals (hinted handoff)"
    return text
