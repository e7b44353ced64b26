"""Mutants that misreport a cluster's health. The drill at the end of the bystander workload finds them."""

from comity.node.groups.peers import Peers
from comity.node.status import cluster, problems
from comity.node.status.survey import Survey
from comity.observe.absence import Absence
from comity.simulator.mutants.mutation import Mutant


def absence_without_cause(peer: int, peers: Peers, is_overdue: bool) -> Absence | None:
    """Call every peer without a link unreachable."""
    return Absence() if is_overdue or peer not in peers.up else None


def has_no_quorum(survey: Survey) -> bool:
    """Take a majority that is out of reach for one that is lost."""
    return bool(survey.quorum_loss)


MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        name="lost-disk-called-unreachable",
        wrong="a node reports a peer that has come back without its data as unreachable",
        rule="each problem names its real cause",
        replacements=((cluster, "absence_of", absence_without_cause),),
        workload="bystanders",
    ),
    Mutant(
        name="recover-without-evidence",
        wrong="the verdict advises `comity recover` as soon as a majority is out of reach",
        rule="nodes that cannot be reached may only be down or cut off",
        replacements=((problems, "has_lost_majority", has_no_quorum),),
        workload="bystanders",
    ),
)
