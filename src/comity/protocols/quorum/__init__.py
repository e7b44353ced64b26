"""Leaderless replication with read and write quorums of N replicas (Dynamo, SOSP 2007; ABD, JACM 1995)."""

from comity.protocols.quorum.arithmetic import Promise, Quorums, quorum_promise, quorums_of
from comity.protocols.quorum.core import QuorumCore
from comity.protocols.quorum.guarantees import promise
from comity.protocols.quorum.messages import CODEC, keys_in
from comity.protocols.quorum.options import QuorumOptions
from comity.protocols.quorum.placement import preference
from comity.replica import KeyedProtocol

__all__ = [
    "PROTOCOL",
    "Promise",
    "QuorumCore",
    "QuorumOptions",
    "Quorums",
    "preference",
    "quorum_promise",
    "quorums_of",
]

PROTOCOL = KeyedProtocol(
    name="quorum",
    summary="leaderless read and write quorums: linearizable if R+W > N, otherwise eventual",
    options=QuorumOptions,
    codec=CODEC,
    keys_in=keys_in,
    semantics="register",
    atomic=False,
    build=QuorumCore,
    promise=promise,
    join_tokens=max,
)
