"""Mutants that mislead Sentinel clients. The Sentinel workload has to find them."""

from functools import partial

from comity.node.commands.sentinel.masters import SentinelMasters
from comity.node.control.sentinel_probes import SentinelProbes
from comity.node.status.stranded_clients import StrandedClients
from comity.simulator.mutants.mutation import Mutant, always

mutant = partial(Mutant, workload="sentinels", rule="a sentinel claims only what it has checked")
"""Builds a `Mutant` with this module's defaults."""

MUTANTS: tuple[Mutant, ...] = (
    mutant(
        name="cut-off-sentinel-names-master",
        wrong="a node without a majority sends Sentinel clients to itself",
        replacements=((SentinelMasters, "is_cut_off", always(False)),),
    ),
    mutant(
        name="sentinel-trusts-open-links",
        wrong="a sentinel counts a silent peer as up",
        replacements=((SentinelProbes, "is_reachable", lambda self, node: self.peers.is_in_service(node)),),
    ),
    mutant(
        name="switch-to-guessed-leader",
        wrong="a sentinel announces a switch before the election has ended",
        replacements=((SentinelMasters, "_known_leader", lambda self, name: self.nodes(name)[0]),),
    ),
    mutant(
        name="planned-move-switches-master",
        wrong="a sentinel announces every change of leader",
        rule="clients stay at a master that still serves",
        replacements=((SentinelMasters, "_still_serves", always(False)),),
    ),
    mutant(
        name="sentinel-ignores-held-masters",
        wrong="a sentinel names the leader while another keeps the former one for its subscribers",
        rule="all sentinels of a healthy cluster name the same master",
        replacements=((SentinelMasters, "_held_elsewhere", lambda self, name: set()),),
    ),
    mutant(
        name="sentinels-keep-different-masters",
        wrong="sentinels whose subscribers know different masters leave it at that",
        rule="all sentinels of a healthy cluster name the same master",
        replacements=((SentinelMasters, "_is_disputed", always(False)),),
    ),
    mutant(
        name="cut-off-node-keeps-clients",
        wrong="a node that stays cut off closes no connection",
        rule="clients leave a node that cannot serve them",
        replacements=((StrandedClients, "_is_stranded", always(False)),),
    ),
    mutant(
        name="cut-off-gateway-drops-clients",
        wrong="a gateway that stays cut off closes its connections",
        rule="clients that have no other node keep their connections",
        replacements=((StrandedClients, "_is_gateway", always(False)),),
    ),
)
