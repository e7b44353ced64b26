"""Enforces `maxmemory` on cross-shard writes whose coordinator has no replica of the shard that is full.

Such a coordinator cannot see the shard's size, so the replica that receives the proxied prepare request
checks it. The replica may not simply return an error, because an earlier copy of the request can still be in
flight. It logs a vote query instead, which aborts the transaction if this shard has not voted on it yet.
"""

from comity.node.dispatch.additions import adds_data
from comity.node.groups.local import Replica
from comity.store.commands import two_phase
from comity.store.commands.migration import IMPORT_PART
from comity.store.commands.patches import PATCH
from comity.store.commands.transfers import ARRIVE
from comity.store.scripts.effects import ignores_maxmemory


def reject_prepares_if_full(group: Replica, commands: list[list[bytes]]) -> dict[int, bytes]:
    """If the shard is at `maxmemory`, replace each two-phase commit prepare request that adds data with a
    query for the shard's vote. `commands` is modified in place.

    Return, by position in `commands`, the out-of-memory vote to send if the query aborts the transaction.
    """
    error = group.oom_rejection()
    if error is None or not group.has_log:
        return {}
    votes = {}
    for position, args in enumerate(commands):
        if args[0] != two_phase.PREPARE or (prepared := two_phase.decode_prepare(args)) is None:
            continue
        name, participants, writes = prepared
        if name in group.machine.context.txns.votes:
            continue  # A retry: the shard voted before it filled up, and the coordinator needs the replies.
        if ignores_maxmemory(args[3]):
            continue
        if any(write[0] in (IMPORT_PART, PATCH, ARRIVE) or adds_data(write) for write in writes):
            commands[position] = two_phase.encode_vote_query(name, participants)
            votes[position] = two_phase.CLIENT_ERROR + error[1:]
    return votes
