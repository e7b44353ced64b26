"""Clusters that go on to a new format too early."""

from __future__ import annotations

from typing import Any

from comity.formats.versions import UNTOLD
from comity.keyspaces.definition import Catalogue, with_format
from comity.node import Host
from comity.node.control.formats import ClusterFormat
from comity.replica import Stream
from comity.simulator.mutants.mutation import Mutant
from comity.simulator.mutants.plans import World
from comity.simulator.settings import Settings
from comity.simulator.versions import upgraded

_start = Host.__init__


def rolling(stream: Stream, nodes: int, duration_ms: int) -> World:
    """One node after the other is upgraded, and nothing else goes wrong."""
    return upgraded(stream, Settings(), (), nodes, duration_ms)


def start_with_newest(self: Host, *arguments: Any, **options: Any) -> None:
    """It writes the newest format that it knows, whatever the others read."""
    _start(self, *arguments, **options)
    self.context.format = self.config.formats.newest


def finalized_by_most(self: ClusterFormat, catalogue: Catalogue) -> Catalogue:
    """It is enough that a majority reads the format."""
    members = self.control.members.everyone()
    reading = sum(self.peers.read.get(node, UNTOLD).include(self.newest) for node in members)
    return with_format(catalogue, self.newest) if 2 * reading > len(members) else catalogue


MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        name="new-format-at-once",
        wrong="a node writes a new format as soon as it knows it",
        rule="until all members read a format, any of them can go back to the version before",
        replacements=((Host, "__init__", start_with_newest),),
        plan=rolling,
        nodes=3,
    ),
    Mutant(
        name="new-format-by-majority",
        wrong="a new format comes into force once a majority reads it",
        rule="whoever cannot read what the others write is lost to the cluster",
        replacements=((ClusterFormat, "finalized", finalized_by_most),),
        plan=rolling,
        nodes=3,
    ),
    Mutant(
        name="new-format-unasked",
        wrong="a new format comes into force once all members read it",
        rule="until an upgrade is finalized, any node can go back to the version before",
        replacements=((ClusterFormat, "_unasked", lambda _: True),),
        plan=rolling,
        nodes=3,
    ),
)
