"""The samples of the dashboard's history, and the messages in which nodes exchange them.

These messages go only to peers whose `NodeSample` has `keeps_history`, or that have sent one themselves.
"""

from typing import Annotated

import msgspec

Whole = Annotated[int, msgspec.Meta(ge=0, lt=1 << 53)]
"""An integer that JavaScript can represent."""
Amount = Annotated[float, msgspec.Meta(ge=0, le=1e18)]

MAX_SAMPLES_PER_MESSAGE = 2000


class Marker(msgspec.Struct, frozen=True, array_like=True):
    """`count` log events of one name. The time and the fields are those of the first."""

    at_ms: Whole
    name: str
    fields: dict[str, str]
    count: Whole = 1
    keyspaces: tuple[str, ...] = ()
    """The keyspaces of repeated events. It is empty if they are too many, or if an event has none."""


class Traffic(msgspec.Struct, frozen=True, array_like=True):
    """Commands and error replies per second, and latency percentiles, which are None without commands."""

    ops: Amount = 0
    errors: Amount = 0
    p50_ms: Amount | None = None
    p99_ms: Amount | None = None


class Sample(msgspec.Struct, frozen=True, array_like=True):
    """One node's measurements over about `span_s` seconds. The Unix time `at_s` is a multiple of `span_s`."""

    at_s: Whole
    span_s: Whole
    traffic: Traffic = Traffic()
    fsync_p99_ms: Amount | None = None
    cpu_percent: Amount | None = None
    memory_bytes: Whole = 0
    disk_free_bytes: Whole = 0
    data_bytes: Whole = 0
    keys: Whole = 0
    clients: Whole = 0
    leaders: Whole = 0
    """The number of shards that the node leads."""
    lag: dict[int, Whole] = {}
    """For each follower that is behind, its largest lag in entries among the shards that the node leads."""
    keyspaces: dict[str, Traffic] = {}
    """The traffic of the keyspaces that had any, busiest first."""
    markers: tuple[Marker, ...] = ()


class HistoryRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request for the receiver's samples of `node`, except those at the times in `known`."""

    node: Whole
    known: Annotated[list[int], msgspec.Meta(max_length=MAX_SAMPLES_PER_MESSAGE)]


class HistorySamples(msgspec.Struct, frozen=True, array_like=True):
    """Samples of one node, each a `Sample` as JSON.

    In the response to a `HistoryRequest`, `following` is the next higher node of which the sender has
    samples, or 0 if there is none. It is None when a node announces its own newest sample.
    """

    node: Whole
    samples: Annotated[list[bytes], msgspec.Meta(max_length=MAX_SAMPLES_PER_MESSAGE)]
    following: Whole | None = None
