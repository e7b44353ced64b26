"""A replica's locks are derived from its votes, so a leaked or missing one shows in no stored state."""

from collections import Counter

from comity.store.machine.state_machine import StateMachine
from comity_selftest.state_checks.images import context_of
from comity_selftest.state_checks.steps import broken
from comity_selftest.state_checks.transactions import KIND


def check_locks(machine: StateMachine) -> None:
    """Check that a replica holds exactly the locks of its prepared votes."""
    txns = context_of(machine).txns
    writers, readers = txns._writers, txns._readers  # noqa: SLF001
    if not (txns.votes or writers or readers):
        return
    exclusive = sorted((key, name) for name, vote in txns.votes.items() for key in vote.writes)
    shared = Counter(key for vote in txns.votes.values() for key in vote.reads)
    if (held := (sorted(writers.items()), dict(readers))) != (exclusive, dict(shared)):
        broken(KIND, f"the replica holds the locks {held}, but its votes have {exclusive, dict(shared)}")
