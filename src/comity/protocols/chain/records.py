"""What a replica of a chain writes to its journal, and how it reads it back after a crash; of the log's own
records see `comity.replica.logged`."""

from __future__ import annotations

import msgspec

from comity.replica import NodeId, Record, Recovered, View
from comity.replica.logged import Appended, Base, LogRecovery, Natural


class Adopted(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """The view in force. It is written before anything is said under it."""

    epoch: Natural
    nodes: tuple[Natural, ...]
    joining: tuple[Natural, ...]


class Counted(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """As the tail of `epoch`: the joining nodes that count for commits from now on."""

    epoch: Natural
    nodes: tuple[Natural, ...]


_encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(Adopted | Appended | Base | Counted).decode
"""The body of a record's data; raises `msgspec.DecodeError` for anything else."""


def view_record(view: View) -> Record:
    """The record of a view."""
    return Record(0, _encode(Adopted(view.epoch, view.nodes, view.joining)))


def counted_record(epoch: int, nodes: tuple[NodeId, ...]) -> Record:
    """The record of who counts besides the chain."""
    return Record(0, _encode(Counted(epoch, nodes)))


class Durable(msgspec.Struct):
    """A replica's durable state: view, log, and who counts, consistent with its state machine."""

    view: View
    counted: tuple[NodeId, ...]
    replay: LogRecovery


def recover(recovered: Recovered) -> Durable:
    """Read records back and fit the log to the durable state machine. Raises `UnusableRecord`."""
    view, counted, replay = View(0, ()), Counted(0, ()), LogRecovery()
    for body in replay.read(recovered, decode, "a chain"):
        if isinstance(body, Counted):
            counted = body
        elif body.epoch >= view.epoch:
            view = View(body.epoch, body.nodes, body.joining)
    if view.epoch < replay.log.last_term:
        view = View(0, ())  # A state machine without its journal: a later view is needed.
    return Durable(view, counted.nodes if counted.epoch == view.epoch else (), replay)
