"""Makes a shard vote against a cross-shard write with a time that only its log has passed.

As in `oom_votes`, an earlier copy of the prepare request can be in flight, so a vote query takes its place.
"""

from comity.node.groups.base import GroupHandle
from comity.node.groups.local import LogReplicaBase
from comity.store.commands import two_phase
from comity.store.state.txn_table import TxnId


def reject_prepares_if_time_has_passed(group: GroupHandle, commands: list[list[bytes]]) -> dict[int, bytes]:
    """Replace each prepare request that has a `clock_rejection` with a query for the shard's vote.

    Return, by position in `commands`, the vote to send if the query aborts the transaction.
    """
    if not (group.clock_lead_ms() and isinstance(group, LogReplicaBase)):
        return {}
    votes = {}
    for position, args in enumerate(commands):
        if args[0] != two_phase.PREPARE or (prepared := two_phase.decode_prepare(args)) is None:
            continue
        name, participants, _ = prepared
        if group.context.clock_unchecked:  # The transaction runs again once the node knows the time.
            commands[position] = two_phase.withdrawn(args)
        elif _is_unvoted(group, name) and (error := group.clock_rejection([args])):
            commands[position] = two_phase.encode_vote_query(name, participants)
            votes[position] = two_phase.CLIENT_ERROR + error[1:]
    return votes


def _is_unvoted(group: LogReplicaBase, name: TxnId) -> bool:
    """Return whether the shard has yet to vote. The retry of an earlier request needs its replies."""
    txns = group.machine.context.txns
    return name not in txns.votes and name not in txns.outcomes
