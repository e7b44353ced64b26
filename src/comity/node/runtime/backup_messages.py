"""What a back-up asks with COMITY.BACKUP, and what it is answered: msgpack, both."""

from __future__ import annotations

from typing import Annotated

import msgspec

from comity.replica import Committed
from comity.store.batches import Natural

OF, RUN = "comity-backup-of", "comity-backup-run"
"""Settings: the name that a cluster has in its back-ups, and the run that takes one now."""
MOST_KEYS = 1000

Position = tuple[Natural, Natural]
"""(term, index) of an entry."""
Text = Annotated[str, msgspec.Meta(max_length=1000)]


class Progress(msgspec.Struct, frozen=True):
    """How a back-up does. age_ms: of the newest whole moment at the target; without one, of the run."""

    target: Text = msgspec.field(name="target", default="")
    process: Text = msgspec.field(name="process", default="")
    newest_ms: Natural = msgspec.field(name="newest_ms", default=0)
    age_ms: Natural = msgspec.field(name="age_ms", default=0)
    waiting_bytes: Natural = msgspec.field(name="waiting_bytes", default=0)
    trouble: Text = msgspec.field(name="trouble", default="")
    verified_ms: Natural = msgspec.field(name="verified_ms", default=0)
    refuted: Text = msgspec.field(name="refuted", default="")
    """Why the last verification has failed."""
    warning: Text = msgspec.field(name="warning", default="")
    """Why the newest recovery point may miss acknowledged writes, although it is whole."""


class Request(msgspec.Struct, frozen=True, array_like=True):
    """Any of them."""


class GetCatalogue(Request, frozen=True, tag="Greet"):
    """Answered with a `Greeting`. version: the first of the catalogue that is news. fetched: by group, up to
    which index nothing has to be kept."""

    run: Text
    version: int
    fetched: dict[int, Natural]
    progress: Progress


class Group(msgspec.Struct, frozen=True, array_like=True):
    """What has to be known of one to copy it. nodes: who counts, where the control group decides on that.
    holders: on how many of them a key is, where it has registers; else 0. fixed: whether it is in no
    catalogue."""

    name: str
    replication: str
    level: str
    ordered: bool = False
    nodes: tuple[int, ...] = ()
    holders: int = 0
    fixed: bool = False
    write_quorum: int = 0
    """How many holders have a write when it is acknowledged; 0 for a log, or if the node did not say."""


class Greeting(msgspec.Struct, frozen=True, array_like=True):
    """groups: by number; None where the version is known."""

    node: int
    incarnation: int
    run: str
    version: int
    addresses: dict[int, str]
    groups: dict[int, Group] | None
    heard: tuple[int, ...] | None = None
    """The peers that this node has heard from recently; None if the node did not say."""


class PauseWrites(Request, frozen=True, tag="Hold"):
    """Propose nothing until `ResumeWrites`."""


class ResumeWrites(Request, frozen=True, tag="Release"):
    """Go on; answered with a `LogPosition` of each log."""


class LogPosition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A replica of a log as a barrier ends. still: whether all commands up to its end were proposed before.
    voters: sets of which a majority each has whatever is committed."""

    end: Position
    applied: Position
    leads: bool
    still: bool
    voters: tuple[tuple[int, ...], ...]


class Fetch(Request, frozen=True, tag="Fetch"):
    """Answered, by group, with some applied entries; None where they are gone. wanted: after which entry, and
    up to which index."""

    wanted: dict[int, tuple[Position, Natural]]


Fetched = dict[int, list[Committed] | None]


class ReadSnapshot(Request, frozen=True, tag="Lend"):
    """Answered with a piece of a snapshot, None where there is no such one now: see `SnapshotSender`."""

    group: int
    cursor: bytes
    index: Natural


class Sample(Request, frozen=True, tag="Sample"):
    """Answered with (the last entry applied, a digest of some keys as of it)."""

    group: int


class Changed(Request, frozen=True, tag="Changed"):
    """Answered with the registers that were written since the request of the number before; None where that
    is not known."""

    group: int
    number: Natural


class ScanKeys(Request, frozen=True, tag="Walk"):
    """Answered with (hash, key) of some registers from a hash on, and with the next hash, or None."""

    group: int
    position: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]


Walked = tuple[list[tuple[bytes, bytes]], bytes | None]


class Read(Request, frozen=True, tag="Read"):
    """Answered with some of these registers, each as the commands that make it."""

    group: int
    keys: Annotated[list[bytes], msgspec.Meta(max_length=MOST_KEYS)]


Values = dict[bytes, list[list[bytes]]]

encode = msgspec.msgpack.Encoder().encode
decode_request = msgspec.msgpack.Decoder(
    GetCatalogue | PauseWrites | ResumeWrites | Fetch | ReadSnapshot | Sample | Changed | ScanKeys | Read
).decode
