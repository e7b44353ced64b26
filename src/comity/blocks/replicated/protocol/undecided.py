"""Which batches without a verdict a copy runs, and which it reports as not applied.

Such a batch may hold a call that ends every copy that runs it. No caller has had a reply or read its
effects, so either report is safe: a copy that differs from the verdict loads the state again.
"""

from collections.abc import Iterator

from comity.blocks.replicated.protocol.ledger import Ledger
from comity.blocks.replicated.protocol.local import Host
from comity.blocks.replicated.protocol.replay import Step, is_left_out


def plan(steps: list[Step], ledger: Ledger, host: Host) -> Iterator[tuple[int, bool]]:
    """Yield the index of each batch that a member can report on now, and whether to leave it out."""
    own_index = max((each.index for each in steps if each.batch.caller == host.caller), default=0)
    suspects = _suspects(steps, ledger.members[host.caller].since)
    for step in steps:
        reports = ledger.ballots[step.index].values()
        if step.batch.caller == host.caller:
            yield step.index, False
        elif _is_gone(step.batch.caller, ledger, host):
            yield step.index, True
        elif reports:
            yield step.index, all(map(is_left_out, reports))
        elif step.is_second_try:  # It is only slow. Waiting would remove its caller at every try.
            yield step.index, False
        elif step.index < own_index:  # Only a writer takes the risk, because it must not wait.
            yield step.index, step.index in suspects
        else:
            return


def _is_gone(caller: bytes, ledger: Ledger, host: Host) -> bool:
    """Return whether a caller can no longer report on its batch."""
    member = ledger.members.get(caller)
    return member is None or not member.join.has_state or host.has_exited(member.join)


def _suspects(steps: list[Step], since: int) -> set[int]:
    """Return the batches that may have ended a writer before this copy registered.

    Such a writer leaves its own batch behind that of another caller. Without this rule, it would end again
    after each restart, and never live long enough to remove that caller.
    """
    earlier = {each.index: each.batch.caller for each in steps if each.index < since}
    return set(earlier) if len(set(earlier.values())) > 1 else set()
