"""A chain's WAL records and crash recovery. Log entry records are in `comity.replica.logged.recovery`."""

from collections.abc import Sequence

import msgspec

from comity.replica import NodeId, Record, Recovered, View
from comity.replica.logged import Appended, Base, LogRecovery, Natural


class Adopted(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """The WAL record of an adopted view."""

    epoch: Natural
    nodes: tuple[Natural, ...]
    joining: tuple[Natural, ...]


class Counted(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """The WAL record of the joining nodes that the tail requires for commits in `epoch`."""

    epoch: Natural
    nodes: tuple[Natural, ...]


_encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(Adopted | Appended | Base | Counted).decode
"""The decoder of a chain's WAL records. It raises `msgspec.DecodeError` on invalid input."""


def view_record(view: View) -> Record:
    """Return the WAL record of a view."""
    return Record(0, _encode(Adopted(view.epoch, view.nodes, view.joining)))


def counted_record(epoch: int, nodes: tuple[NodeId, ...]) -> Record:
    """Return the WAL record of the joining nodes that the tail requires for commits in `epoch`."""
    return Record(0, _encode(Counted(epoch, nodes)))


def adopt_view(records: Sequence[Record], view: View, epoch: int) -> list[Record]:
    """Return the record of `view` if a snapshot of `epoch` is newer than any view among `records`."""
    bodies = (decode(record.data) for record in records if not record.index)
    adopted = max((body.epoch for body in bodies if isinstance(body, Adopted)), default=0)
    return [view_record(view)] if adopted < epoch else []


class DurableState(msgspec.Struct):
    """A chain replica's recovered state: its view, the joining nodes required for commits, and its log."""

    view: View
    counted: tuple[NodeId, ...]
    """The joining nodes that commits must wait for."""
    replay: LogRecovery
    """The log as rebuilt from the WAL records."""


def recover(recovered: Recovered) -> DurableState:
    """Replay the WAL and reconcile the log with the durable state machine. Raises `UnusableRecord`."""
    view, counted, replay = View(0, ()), Counted(0, ()), LogRecovery()
    for body in replay.read(recovered, decode, "chain"):
        if isinstance(body, Counted):
            counted = body
        elif body.epoch >= view.epoch:
            view = View(body.epoch, body.nodes, body.joining)
    if view.epoch < replay.log.last_term:
        view = View(0, ())  # The state machine is newer than the WAL, so wait for a later view.
    return DurableState(view, counted.nodes if counted.epoch == view.epoch else (), replay)
