"""A case: everything that determines a simulation, as one value that can be saved and replayed."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec

FORMAT = 1
"""Of the saved file."""


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """How the world of one case behaves throughout; what happens in it are its faults."""

    latency_us: int = 300
    """Least one-way delay of a link."""
    jitter_us: int = 200
    """Mean of the exponential part above it."""
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    """Probability per peer frame."""
    loop_us: tuple[int, int] = (20, 1500)
    """Least and most time between a stimulus and the turn that handles it."""
    fsync_us: tuple[int, int] = (150, 1_500)
    """Least and most time of a log sync."""
    job_us: tuple[int, int] = (500, 20_000)
    """Least and most time of a state engine job."""
    job_late: float = 0.5
    """Probability that a job's work is done at the end of that time and not at its start."""
    drift_ppm: int = 50
    """Bound of every clock's drift."""
    torn: bool = True
    """Whether a crash may tear writes."""
    misdirect: float = 0.0
    """Probability per crash with a write under way."""
    lease: bool = False
    """Whether the protocol may read on a lease; drift_ppm then is the declared bound."""
    bounds: dict[str, int] = {}
    """Of the hosts, where they differ from this simulator's small ones."""
    options: dict[str, Any] = {}
    """Of the protocol, likewise."""
    groups: int = 1
    """How many keyspaces."""
    replicas: int = 0
    """Of the keyspace under trial, 0 for every node."""
    remembered: int = 0
    """How many clients of CLIENT ONCE are, 0 for as many as ever."""
    earlier: tuple[int, ...] = ()
    """Nodes that begin with the version before, until an "upgrade"."""
    latencies_us: tuple[tuple[int, ...], ...] = ()
    """Where not empty, that delay for every link, by number of source and target."""
    zones: tuple[str, ...] = ()
    """Where not empty, in which zone each node says that it is."""
    speeds: tuple[float, ...] = ()
    """Where not empty, how fast the processor of each node is, see `processor`; else all take no time."""
    listeners: bool = True
    """Whether there are `listeners`, whose commands are no operations of the case."""
    steady: bool = False
    """Whether, once clients ask, everything takes its least time and no frame is lost, repeated or overtaken,
    but for the faults and the delays of the case."""


Milliseconds = Annotated[float, msgspec.Meta(ge=0, le=1e9)]
DelayKind = Literal["delay", "reorder", "loss", "duplicate", "turn", "sync", "job", "dial", "time-out"]


class Delay(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Luck in writing, see `timing`: what a node begins from one time to another takes until a third."""

    kind: DelayKind
    """Of frames: delay (later ones wait behind them), reorder (they do not), loss, duplicate. Of a node: its
    turn, the sync of its log, a job of its engine. Of a link: to dial, and its time-out."""
    node: int
    peers: tuple[int, ...] = ()
    message: str = ""
    """Where given, only frames are meant that carry a message of this name."""
    from_ms: Milliseconds
    to_ms: Milliseconds
    until_ms: Milliseconds = 0


class Fault(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One planned fault: when, which kind (see `faults.KINDS`), where, how long, how much."""

    at_ms: int | float
    kind: str
    nodes: tuple[int, ...] = ()
    duration_ms: int = 0
    amount: int = 0


class Operation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One planned client operation."""

    at_ms: float
    client: int
    kind: str
    """See `workload` and `clients`."""
    key: str
    """What it touches (a list for the kinds that touch several)."""
    value: str = ""
    """What it writes, if its kind writes anything; no other operation writes the same."""
    amount: int = 0
    """Milliseconds to live, for the kinds with expiry."""
    pipelined: bool = False
    """Whether it is sent together with the client's previous operation."""
    node: int = 0
    """Where not 0, the client goes to this node for it, unless it still waits for an answer."""


class Client(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One client: its first node, its read level, its protocol version, and whether it retries with CLIENT
    ONCE."""

    number: int
    node: int
    level: str = "linearizable"
    protocol: int = 2
    once: bool = False
    moves: float = 0.0
    """The probability that after an answer it goes on at another node, with the token of its session."""
    doubts: bool = False
    """Whether it trusts no node, see `doubters`."""


class Case(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that determines a run."""

    seed: int
    protocol: str = "raft"
    source: str = ""
    """The file, folder or entry point of a protocol that is no part of comity."""
    nodes: int = 5
    duration_ms: int = 20_000
    recovery_ms: int = 45_000
    settings: Settings = Settings()
    faults: tuple[Fault, ...] = ()
    clients: tuple[Client, ...] = ()
    operations: tuple[Operation, ...] = ()
    delays: tuple[Delay, ...] = ()
    mutant: str = ""
    """The name of a deliberate bug, for the tests."""
    liars: tuple[int, ...] = ()
    lies: tuple[str, ...] = ()
    """Which nodes lie, and how: see `liars` and `traitors`."""
    format: int = FORMAT

    @property
    def checks_clocks(self) -> bool:
        """Whether nodes correct their clocks. Cases with only `jump` test the protocols under that skew."""
        kinds = {fault.kind for fault in self.faults}
        return "wrong-clock" in kinds or "jump" not in kinds


def encode_case(case: Case) -> bytes:
    """JSON for people and programs."""
    return msgspec.json.format(msgspec.json.encode(case), indent=1)


def decode_case(data: bytes) -> Case:
    """The inverse; raises `msgspec.ValidationError` or `msgspec.DecodeError`."""
    case = msgspec.json.decode(data, type=Case)
    if case.format != FORMAT:
        raise msgspec.ValidationError(
            f"the case has format {case.format}, but this version reads format {FORMAT}"
        )
    return case
