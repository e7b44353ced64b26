"""Mutants that activate a new cluster format version too early."""

from typing import Any

from comity.formats.versions import UNANNOUNCED_FORMATS
from comity.keyspaces.catalogue import Catalogue, with_format
from comity.node.control.cluster_version import ClusterVersion
from comity.node.host import Host
from comity.replica import SeededRng
from comity.simulator.faults.mixed_versions import with_rolling_upgrade
from comity.simulator.mutants.mutation import Mutant
from comity.simulator.mutants.plans import World
from comity.simulator.settings import Settings

_original_init = Host.__init__


def rolling(stream: SeededRng, nodes: int, duration_ms: int) -> World:
    """Plan a rolling upgrade with no other faults."""
    return with_rolling_upgrade(stream, Settings(), (), nodes, duration_ms)


def start_with_newest(self: Host, *arguments: Any, **options: Any) -> None:
    """Create a node that writes the newest format it supports, regardless of its peers."""
    _original_init(self, *arguments, **options)
    self.context.format = self.config.formats.newest


def finalize_by_majority(self: ClusterVersion, catalogue: Catalogue) -> Catalogue:
    """Activate a format as soon as a majority supports it."""
    members = self.metadata.members.everyone()
    reading = sum(
        self.peers.formats_by_node.get(node, UNANNOUNCED_FORMATS).include(self.newest_format)
        for node in members
    )
    return with_format(catalogue, self.newest_format) if 2 * reading > len(members) else catalogue


MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        name="new-format-at-once",
        wrong="a node writes a new cluster format version as soon as it supports it",
        rule="any node can be downgraded until all members support the new version",
        replacements=((Host, "__init__", start_with_newest),),
        plan=rolling,
        nodes=3,
    ),
    Mutant(
        name="new-format-by-majority",
        wrong="a new cluster format version is activated once a majority supports it",
        rule="every member must be able to read what the others write",
        replacements=((ClusterVersion, "finalized_catalogue", finalize_by_majority),),
        plan=rolling,
        nodes=3,
    ),
    Mutant(
        name="new-format-unasked",
        wrong="a new cluster format version is activated without a finalize command",
        rule="any node can be downgraded until the upgrade is finalized",
        replacements=((ClusterVersion, "_upgrades_automatically", lambda _: True),),
        plan=rolling,
        nodes=3,
    ),
)
