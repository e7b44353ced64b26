"""The `Case`: all inputs of a simulation, as one value that can be saved and replayed."""

from typing import Annotated, Any, Literal

import msgspec

from comity.simulator.commands.steps import Step

FORMAT = 1
"""Format version of saved cases."""


class Hardware(msgspec.Struct, frozen=True, kw_only=True):
    """The physical limits of the simulated machines; see `runtime.limited_process`."""

    link_bytes_per_s: tuple[tuple[int, ...], ...] = ()
    """If not empty, the bandwidth of each link, indexed by source and target."""
    read_us: int = 0
    """The duration of one disk read."""
    command_us: int = 0
    """The CPU time that a replica needs to execute one command."""
    socket_read_bytes: int = 0
    """If not 0, a node reads this much from a client at a time, and nothing while it has paused it."""


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """Properties of the simulated environment that hold for a whole run, as opposed to timed faults."""

    latency_us: int = 300
    """Minimum one-way latency of a link."""
    jitter_us: int = 200
    """Mean of the exponentially distributed delay added to the latency."""
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    """`loss`, `duplicate` and `reorder` are probabilities per peer frame."""
    loop_us: tuple[int, int] = (20, 1500)
    """Minimum and maximum delay between an input event and the node's event loop turn that handles it."""
    fsync_us: tuple[int, int] = (150, 1_500)
    """Minimum and maximum duration of a WAL fsync."""
    job_us: tuple[int, int] = (500, 20_000)
    """Minimum and maximum duration of a background job of the storage engine, such as a flush."""
    job_late: float = 0.5
    """Probability that a storage job takes effect at the end of its duration instead of the start."""
    drift_ppm: int = 50
    """Maximum drift of each node's clock."""
    torn: bool = True
    """Whether a crash may tear writes."""
    misdirect: float = 0.0
    """Probability that a crash misdirects the write in progress."""
    lease: bool = False
    """Whether the keyspaces that exist from the first boot use lease reads. Their drift bound is then derived
    from `drift_ppm`. A keyspace created for the test gets its lease from `options` instead.
    """
    bounds: dict[str, int] = {}
    """Overrides of the simulator's small node limits."""
    options: dict[str, Any] = {}
    """Overrides of the protocol's options."""
    groups: int = 1
    """Number of keyspaces that exist from the first boot, including `default`. A keyspace created for the
    test is not counted.
    """
    replicas: int = 0
    """Replicas of the keyspace under test; 0 for all nodes."""
    remembered: int = 0
    """Number of clients whose CLIENT ONCE requests are remembered for deduplication; 0 for the default."""
    earlier: tuple[int, ...] = ()
    """Nodes that run the previous release until an "upgrade" fault."""
    gateways: tuple[int, ...] = ()
    """In the generated workload, the nodes that join as gateways before the first round."""
    hides_rollbacks: bool = False
    """Whether handshakes say nothing about disks, so that peers notice no rollback, as in the moments before
    they record a node's progress.
    """
    latencies_us: tuple[tuple[int, ...], ...] = ()
    """If not empty, the one-way latency of each link, indexed by source and target."""
    zones: tuple[str, ...] = ()
    """If not empty, the zone label of each node."""
    speeds: tuple[float, ...] = ()
    """If not empty, the relative CPU speed of each node (see `runtime.cpu`). Otherwise computing takes no
    time.
    """
    listeners: bool = True
    """Whether to run the background clients that check client-side caching and Pub/Sub."""
    repairs: bool = True
    """Whether nodes repair their data from their peers, as servers always do."""
    waiters: bool = True
    """Whether nodes mind their waiting clients, as servers always do."""
    waiting_clients: bool = False
    """Whether to run the background clients that check that. They keep groups awake and off the fast path."""
    alerts: bool = True
    """Whether nodes evaluate the alert rules, as servers always do."""
    records_destructive: bool = True
    """Whether nodes record flushes, swaps and drops in the catalogue, as servers always do."""
    steady: bool = False
    """Whether random timing is off once the workload starts: everything takes its minimum time, and only the
    case's faults and delays lose, duplicate or reorder frames.
    """
    fast_path: float = 0.0
    """Probability that an event is offered to the node's `FastPath`, which handles it without delay."""
    collect_us: int = 0
    """If not 0, a node collects its clients' input for this long and handles it together, as a server does
    in one iteration of its event loop.
    """
    database: int = 0
    """The database that the workload's clients select. Only rounds and the `raft` profile with one keyspace
    support another than 0, and the background clients do not.
    """
    backend: str = ""
    """If set, the model checks the rounds of an `engine` case on this kind of `runtime.external_backend`."""
    scrub_ms: int = 0
    """The interval at which scrubs are requested, or 0 to turn the scrub off; see `scrubs`."""
    thresholds: dict[str, int] = {}
    """Smaller values for internal thresholds, by their names in the self-tests' `thresholds`."""
    scan_tombstones: int = 0
    """If not 0, a bounded scan gives up at this many deleted records in a row; see `runtime.tombstones`."""
    keeps_segments: bool = True
    """If False, the entries that a replica has missed are kept in the engine, as on a node without a disk."""
    encrypts_wal: bool = False
    """Whether the WAL is encrypted at rest."""
    hardware: Hardware | None = None
    """If None, links have no bandwidth limit, and disk reads take no time."""

    def thresholds_of(self, limits: type) -> dict[str, Any]:
        """Return the `thresholds` that are fields of a class of limits."""
        named = (name.rpartition(".") for name in self.thresholds)
        return {
            field: self.thresholds[owner + dot + field]
            for owner, dot, field in named
            if owner == limits.__name__
        }


Milliseconds = Annotated[float, msgspec.Meta(ge=0, le=1e9)]
DelayKind = Literal["delay", "reorder", "loss", "duplicate", "turn", "sync", "job", "dial", "time-out"]


class Delay(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An explicit timing choice: an action that `node` starts between `from_ms` and `to_ms` ends at
    `until_ms`.

    See `runtime.recorded_choices`.
    """

    kind: DelayKind
    """The affected action. For frames: delay (later frames queue behind), reorder (they overtake), loss or
    duplicate. For a node: turn, sync (WAL fsync) or job (storage job). For a link: dial or time-out.
    """
    node: int
    peers: tuple[int, ...] = ()
    """The target nodes of the affected frames or links. Empty for an action of the node alone."""
    message: str = ""
    """If set, only frames that carry a message of this type are affected."""
    from_ms: Milliseconds
    to_ms: Milliseconds
    until_ms: Milliseconds = 0


class Fault(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A planned fault. `kind` names a `Nemesis` method, which defines the meaning of `nodes` and `amount`."""

    at_ms: int | float
    """The start time, relative to the start of the workload."""
    kind: str
    nodes: tuple[int, ...] = ()
    duration_ms: int = 0
    amount: int = 0
    on: str = ""
    """If set, the fault waits from `at_ms` for the next such event; see `faults.on_events`."""
    delay_us: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The time from that event until the fault strikes."""
    at_event_node: bool = False
    """Whether the node of that event takes the place of the first of `nodes`."""
    steps: tuple[str, ...] = ()
    """The retry paths or families to which "failed-steps" is limited, if any; see `faults.steps.paths`."""


class Operation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One planned client operation."""

    at_ms: float
    client: int
    kind: str
    """The operation type; see `workloads.plan` and `workloads.clients`."""
    key: str
    """The key, or the common prefix of the keys of a multi-key operation."""
    value: str = ""
    """The value to write, unique to this operation, or the encoded arguments of a compound operation."""
    amount: int = 0
    """The TTL in milliseconds, for operations that set one."""
    pipelined: bool = False
    """Whether it is sent together with the client's previous operation."""
    node: int = 0
    """If not 0, the client first connects to this node, unless it is waiting for a reply."""


class Client(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A simulated client: its initial node, consistency level and RESP version (`protocol`)."""

    number: int
    node: int
    level: str = "linearizable"
    protocol: int = 2
    once: bool = False
    moves: float = 0.0
    """Probability of moving to another node, with the session token, after each reply."""
    doubts: bool = False
    """Whether this is a BFT client, which trusts no single node; see `byzantine.clients`."""
    user: str = ""
    """In the crowd and bystander workloads, the ACL user, which may use only some keys."""


class Session(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What one client of the generated workload does in one round, on a new connection."""

    node: int
    steps: tuple[Step, ...]
    is_checked: bool = True
    """If False, the model does not follow the session, which must leave the model's keys alone."""
    last_reply: str = ""
    """For such a session, a part of its last reply in the notation of `generated.replies`."""
    is_in_crowd: bool = False
    """Whether it pauses for the same times as its node's other such sessions, so that they send together."""
    moves: bool = False
    """Whether each step goes to the next node on a new connection, as behind a load balancer."""
    level: str = ""
    """In `modes`, the consistency level. A session continues the previous round's at its place and level."""


class Round(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Concurrent sessions of the generated workload. The cluster comes to rest between two rounds."""

    at_ms: int
    """The case's faults from this time until that of the next round strike during this round."""
    setup: tuple[Step, ...] = ()
    """What an operator does before the sessions start."""
    sessions: tuple[Session, ...] = ()
    pause_ms: int = 1
    """The longest time between two steps of a session, if no fault strikes."""


TrafficKind = Literal["light", "set", "insert", "update", "count", "get", "mget", "script", "hash", "hot"]


class Traffic(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Clients of the load workload that each send pipelines of `depth` commands; see `load.commands`."""

    kind: TrafficKind
    node: int
    clients: int = 1
    depth: int = 1
    from_ms: int = 0
    every_ms: int = 0
    """The time between two pipelines, or 0 to send only one."""
    size: int = 16
    """The bytes of a written value, or the number of keys of a read."""
    ttl_ms: int = 0


class Load(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The load workload: the data that is stored first, and the traffic that follows."""

    theme: str
    traffic: tuple[Traffic, ...] = ()
    shards: int = 1
    stored_keys: int = 0
    stored_hashes: int = 0
    maxmemory: int = 0
    policy: str = "noeviction"
    has_users: bool = False
    """Whether the cluster has ACL users, so that a node serves clients only while it holds its ACL lease."""


class Crowd(msgspec.Struct, frozen=True, kw_only=True):
    """The keyspace on which the `operations` of the crowd workload run."""

    shards: int = 1
    stored_keys: int = 0
    """The number of keys that are stored first, and that no client uses."""


class Bystanders(msgspec.Struct, frozen=True, kw_only=True):
    """The bystander workload; see `bystanders.plan`."""

    victim: int
    """The node that has the only replica of one keyspace."""
    leader: int
    """The node that leads the other keyspaces at first."""
    shards: int = 1
    waits: bool = False
    """Whether `comity-outage` is `wait`."""
    excused_ms: tuple[int, int] = (0, 0)
    """The start and end of the time in which even the healthy shards may be unavailable."""
    clients: tuple[Client, ...] = ()
    numbers: tuple[int, ...] = ()
    """Which of the clients are bystanders."""
    operations: tuple[Operation, ...] = ()
    """See `bystanders.ledger`. Spaces separate the keys, `amount` is the padding of a value in bytes, and the
    operations of one client and time form a pipeline.
    """


class Lookalike(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, repr_omit_defaults=True):
    """A request of the lookalike workload, with the state of its connection."""

    request: str
    """Commands, separated by semicolons. `@` stands for the prefix of the client's own keys, `#` for the
    client's number, and `%` for a number that grows with each run.
    """
    database: int = 0
    user: str = "default"
    protocol: int = 2
    level: str = "linearizable"
    keyspace: str = ""


class LookalikePair(msgspec.Struct, frozen=True, kw_only=True):
    """Two requests to one node that differ in one respect."""

    at_ms: int
    """The case's faults with this time strike before the two are sent together."""
    node: int
    sides: tuple[Lookalike, Lookalike]


class QueueWorker(msgspec.Struct, frozen=True, kw_only=True):
    """An application of the queue workload. In its commands, `@` stands for its queue and `#` for a job."""

    node: int
    push: str
    take: str
    """Commands, separated by semicolons."""
    record_after_ms: int
    connects_lazily: bool
    """Whether each record opens a new connection."""


class Sweep(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A script of the sweep workload; see `sweeps.plan`."""

    listing: str
    node: int
    run_ms: int = 0
    """How long one run takes, or 0 for a short script."""
    is_sharded: bool = False
    trouble: str = ""


class Rewind(msgspec.Struct, frozen=True, kw_only=True):
    """The two histories of the rewind workload; see `rewinds.plan`."""

    replication: str
    shards: int
    abandoned_writes: int
    """The writes between the copies and the restore."""
    new_writes: int
    """The writes between the restore and the return of the nodes that keep their state."""
    filler_bytes: int
    """If above 1, the size of further values, which make the logs compact."""
    restarts: bool
    """Whether the servers restart after the copies, so that both histories begin with an election."""
    gateway: str
    voter: str
    """Whether the gateway, and a voter that keeps its state, are "up", "cut off" or "down" meanwhile."""
    splits: tuple[bool, bool] = (False, False)
    """Whether the keyspace gets another shard in the abandoned history, and in the new one."""
    lease_ms: int = 0
    """How long the leases of a chain may outlast a crash. With 0, it confirms each read instead."""


class Revisions(msgspec.Struct, frozen=True, kw_only=True):
    """The fronts of the revision workload; see `revisions.plan`."""

    fronts: int
    fronts_down_ms: tuple[int, int] = (0, 0)
    """The start and end of the time in which none of them ticks."""
    has_small_limits: bool = False
    """Whether a few names make a large deletion."""


class Action(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """In the combined workload, a write of its `number` to `keys`, or else a `command` in `database`."""

    number: int
    client: int
    at_ms: int
    node: int
    kind: str = "single"
    """How it is sent: single, multi, watch, script or mset. A clean-up lists keys, and deletes some."""
    keys: tuple[tuple[int, str], ...] = ()
    command: str = ""
    database: int = 0
    retries: bool = False
    """Whether it is repeated at other nodes, in CLIENT ONCE."""
    loses_reply: bool = False
    awaits_barrier: bool = False
    """Whether it waits until the backup begins its next recovery point."""


class Backup(msgspec.Struct, frozen=True, kw_only=True):
    """A simulated backup. The defaults are those of `comity backup run`."""

    delays_us: tuple[int, ...]
    """The one-way latency to each node."""
    start_ms: int = 0
    is_encrypted: bool = False
    point_ms: int = 1000
    keep_s: int = 7 * 86_400
    snapshot_s: int = 0
    verify_s: int = 86_400
    rate: int = 8 << 20
    spool_bytes: int = 8 << 30


class Store(msgspec.Struct, frozen=True, kw_only=True):
    """An etcd store in the combined workload; see `combined.store`."""

    has_small_limits: bool = False
    """Whether a few names make a large deletion."""
    import_ms: tuple[int, int] | None = None
    """When an import from Redis starts, and when it cuts over."""
    standby_ms: tuple[int, int] | None = None
    """When a standby starts, and when it is promoted."""


class Combined(msgspec.Struct, frozen=True, kw_only=True):
    """The combined workload; see `combined.plan`."""

    setup: tuple[str, ...]
    actions: tuple[Action, ...]
    backup: Backup
    restores_a_node: bool = False
    store: Store | None = None


class Case(msgspec.Struct, frozen=True, kw_only=True):
    """All inputs of a simulation. The same case always produces the same run."""

    seed: int
    protocol: str = "raft"
    """The name of the simulation profile, such as "raft" or "quorum-eventual"."""
    source: str = ""
    """The file, directory or entry point of an external protocol; empty for a built-in one."""
    nodes: int = 5
    duration_ms: int = 20_000
    """Length of the phase in which the workload and the faults run."""
    recovery_ms: int = 45_000
    """Virtual time that the cluster gets to converge after the faults end."""
    settings: Settings = Settings()
    faults: tuple[Fault, ...] = ()
    clients: tuple[Client, ...] = ()
    operations: tuple[Operation, ...] = ()
    delays: tuple[Delay, ...] = ()
    mutant: str = ""
    """The name of a deliberate bug to insert, if any."""
    liars: tuple[int, ...] = ()
    """The IDs of the Byzantine nodes."""
    lies: tuple[str, ...] = ()
    """The misbehaviors of the Byzantine nodes listed in `liars`; see the `byzantine` package."""
    rounds: tuple[Round, ...] = ()
    """The generated workload. The fields from here to `is_strict` decide the workload, and only
    comity's self-tests set them; see `workload_table`.
    """
    load: Load | None = None
    crowd: Crowd | None = None
    bystanders: Bystanders | None = None
    lookalikes: tuple[LookalikePair, ...] = ()
    sentinels: tuple[str, ...] = ()
    queues: tuple[QueueWorker, ...] = ()
    attachments: tuple[str, ...] = ()
    messages: tuple[str, ...] = ()
    rollback: str = ""
    sweeps: Sweep | None = None
    combined: Combined | None = None
    logs: str = ""
    rewind: Rewind | None = None
    revisions: Revisions | None = None
    is_strict: bool = False
    """Whether the checks apply that only comity's own modes must pass. Their generators set it."""
    format: int = FORMAT

    @property
    def is_basic(self) -> bool:
        """Whether it has none of the fields that decide another workload."""
        fields = self.__struct_fields__
        return not any(
            getattr(self, name) for name in fields[fields.index("rounds") : fields.index("is_strict")]
        )

    @property
    def checks_clocks(self) -> bool:
        """Whether nodes correct their wall clocks by comparing them with their peers' clocks.

        They do not if the case has a "jump" fault but no "wrong-clock", so that protocols are tested under
        that skew.
        """
        kinds = {fault.kind for fault in self.faults}
        return "wrong-clock" in kinds or "jump" not in kinds


def encode_case(case: Case) -> bytes:
    """Encode a case as indented JSON."""
    return msgspec.json.format(msgspec.json.encode(case), indent=1)


def decode_case(data: bytes) -> Case:
    """Decode a saved case. Raises `msgspec.DecodeError` if it is malformed or has another format version."""
    case = msgspec.json.decode(data, type=Case)
    if case.format != FORMAT:
        raise msgspec.ValidationError(
            f"the case has format {case.format}, but this version reads format {FORMAT}"
        )
    return case
