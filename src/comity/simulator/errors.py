"""Violations found by a simulation."""

import msgspec


class Witness(msgspec.Struct, frozen=True, kw_only=True):
    """The client operations that demonstrate a violation, located in virtual time."""

    key: str
    asked_ns: tuple[int, ...]
    """Invocation times of the operations whose results are impossible."""
    from_ns: int
    to_ns: int
    """`from_ns` to `to_ns` spans those operations and the few that they contradict."""


class Violation(msgspec.Struct, frozen=True, kw_only=True):
    """A violated guarantee or invariant."""

    kind: str
    """The category, which shrinking preserves. The main ones, with those of the self-tests and their modules:
    - state-machine-safety: different entries were applied at one index.
    - election-safety: two nodes led the same term, or a vote or an election broke Raft's rules.
    - durability, commit, membership, stale-read: a step broke a rule of Raft or the WAL; see `oracles`.
    - invariant: a replica or node failed an internal check.
    - linearizability, level, session, order, total, elements, transactions: clients saw impossible results.
    - model: the replies to generated commands, their events or the data after them fit no run of one server.
    - feed: a change feed repeats or reorders events, misreports an expiry, or rejects a valid cursor.
    - sleeper, waiter: a client stays blocked beside data that it could take, or on a node that is cut off.
    - cache, message: a client missed a cache invalidation, or got a Pub/Sub message twice or out of order.
    - reply: a client got an error that a correct node never returns.
    - digest: replicas have different data at the same index.
    - derived-state: an index, a count or a feed's size does not fit a replica's data.
    - stored-state, exactly-once, migration: see `state_checks`.
    - backup, retention, undo, restore, writes: a recovery point or the data is wrong, see `combined`.
    - scrub: a scrub has raised an alarm.
    - corruption: recovery accepted a damaged log, or rejected an intact one.
    - refusal: a node whose disk is intact was refused as one that has lost data, or an old copy was not.
    - advice: a node has stopped after a restore, and does not say how to bring it back.
    - leftover: a healed cluster keeps state beyond its retention, see `leftovers`.
    - liveness: the cluster did not recover after the faults ended.
    - election, unavailable, backlog, resends, clean-up, starved, catch-up: see `load.progress`.
    - data: under load, a client read a stale or rejected value, or a counter skipped or repeated a number.
      Or a key that no client wrote has changed.
    - bystander: a client of a healthy shard got an error, or waited too long.
    - grouping: a request has another reply or effect beside a similar one than alone.
    - expiry: a client has read an expired key, or a TTL has ended too early.
    - revision, lease, watch: a revisioned map has broken a rule of etcd's API, see `revisions`.
    - reserved: a Redis command has seen or changed etcd's store.
    - fence: a cluster has served rows of a backend that another cluster had attached.
    - verdict: the report of the cluster's health is wrong, see `health_drill`.
    - unexplained: no fault or action explains an error, a delay, a closed connection or an election.
    - step-limit: the run would not end.
    - exception: the program raised an unexpected exception.
    - mutant-crash: a mutant crashed instead of breaking a rule.
    - format: a frame did not survive encoding, or stored state was too new for its node.
    - double-vote: an honest replica signed two votes in one step.
    - time: a log's time is far ahead of all clocks, or a key does not expire.
    """
    detail: str
    """A human-readable explanation."""
    time_ms: int = 0
    """Virtual time of the detection."""
    node: int = 0
    """The node on which it was detected, or 0 for none in particular."""
    guilt: Witness | None = None
    """The offending operations, if a history checker found the violation."""
    workload: str = ""
    """The name of the workload that found it, or "" for a basic case; see `workload_table`."""


class ViolationFound(Exception):
    """Raised to end a simulation as soon as a violation is detected."""

    def __init__(self, kind: str, detail: str, node: int = 0, guilt: Witness | None = None) -> None:
        super().__init__(f"{kind}: {detail}")
        self.kind = kind
        self.detail = detail
        self.node = node
        self.guilt = guilt
        """The offending operations, if a history checker found the violation."""
