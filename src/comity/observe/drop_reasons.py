"""The explanation that users read for each reason why a replica drops a peer's message.

The reasons are the keys under `dropped` in a node's status, so they are a released interface and never
change. Explanations may change in any release.
"""

_AFTER_RECONFIGURATION = {
    "it is from an earlier configuration": (
        "an epoch that is over",
        "an older view",
        "of an older epoch",
        "of an older view",
    ),
    "this replica has not adopted its configuration yet": ("an epoch not adopted yet", "of a newer epoch"),
}
_REASONS_BY_EXPLANATION = {
    "it belongs to another protocol": (
        "not a message of a chain",
        "not a message of gossip",
        "not a message of paxos",
        "not a message of primary-backup",
        "not a message of quorum",
        "not a message of raft",
    ),
    "it is malformed": (
        "a node outside of the tree",
        "ballots without keys",
        "digests without keys",
        "following ballot is not above",
        "hashes without nodes",
        "impossible previous entry",
        "impossible promise",
        "impossible snapshot",
        "impossible terms of entries",
        "keys without copies",
        "malformed batch",
        "malformed cells",
        "too many items",
    ),
    "its data cannot be decoded": (
        "an unreadable copy",
        "illegible cell",
        "illegible delta",
        "not a register",
        "unknown kind of entry",
        "unreadable membership",
    ),
    **_AFTER_RECONFIGURATION,
    "its sender or receiver is not in the current configuration": (
        "an answer of a stranger",
        "not a member",
        "not in the view",
        "not of this view",
    ),
    "it is a reply that matches no request": (
        "a node that was not asked about",
        "an acknowledgement of nothing",
        "an answer to no question",
        "not the range that was listed",
    ),
    "its term, ballot, timestamp or write counter is implausibly high": (
        "a ballot ahead of time",
        "a term ahead of time",
        "a time ahead of this node's clock",
        "writes ahead of time",
    ),
    "its sender does not have the required role": (
        "a second leader in one term",
        "not a successor",
        "not from the primary",
        "not the predecessor",
    ),
    "it does not belong to the primary's current term": (
        "an earlier start of the primary",
        "not of this reign",
    ),
    "it conflicts with the writes that this replica has seen": (
        "batch that does not fit those before it",
        "writes of ours that we never made",
    ),
    "its key belongs to other replicas": ("a hint for the wrong node", "not a key of this replica"),
    "its sender has an invalid node ID": ("impossible sender",),
    "it refers to an entry beyond the end of the log": ("beyond the log",),
    "it wrongly lists a node as joining": ("counts who does not join",),
    "its sender was removed and has not reset its state": ("out of a view and has not started over",),
    "it reports the current configuration as outdated": ("fenced in the epoch in force",),
    "its value does not match the keyspace's conflict policy": ("a copy of another kind",),
}

DROP_EXPLANATIONS = {reason: text for text, reasons in _REASONS_BY_EXPLANATION.items() for reason in reasons}
ROUTINE_DROP_REASONS = frozenset(reason for reasons in _AFTER_RECONFIGURATION.values() for reason in reasons)
"""The reasons that every change of configuration causes, because the replicas adopt it at different times."""
