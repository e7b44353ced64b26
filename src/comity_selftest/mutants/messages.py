"""Mutants of what the processes of one backend tell each other."""

from typing import Any

from comity.node.commands.pubsub.shared_messages import SharedMessages
from comity.node.commands.shared_tracking import SharedTracking
from comity.node.groups.processes.exchange import Exchange
from comity.simulator.mutants.mutation import Mutant, Replacement, always

NO_SILENT_GAP = "a subscriber that misses a message is disconnected before it gets a later one"


def _mutant(name: str, wrong: str, rule: str, replacement: Replacement) -> Mutant:
    usual: dict[str, Any] = {"protocol": "engine", "workload": "messages"}
    return Mutant(name=f"engine-{name}", wrong=wrong, rule=rule, replacements=(replacement,), **usual)


MUTANTS = (
    _mutant(
        "delivers-beyond-a-gap",
        "a process that starts over delivers new messages before it reports its gap",
        NO_SILENT_GAP,
        (Exchange, "has_unreported_gap", False),
    ),
    _mutant(
        "hides-a-torn-batch",
        "a process abandons a partly stored batch without telling the others",
        NO_SILENT_GAP,
        (SharedMessages, "on_batch_lost", always(None)),
    ),
    _mutant(
        "keeps-caches-after-a-gap",
        "BCAST clients keep their caches when reports of changes were lost",
        "no cache keeps a stale value",
        (SharedTracking, "flush", always(None)),
    ),
)
