"""Paxos: a leaderless linearizable register per key (CASPaxos, Rystsov 2018; Lamport 2001)."""

from comity.protocols.paxos.acceptor import Acceptance, Acceptor
from comity.protocols.paxos.core import PaxosCore
from comity.protocols.paxos.guarantees import promise
from comity.protocols.paxos.learner import Learner
from comity.protocols.paxos.messages import CODEC, keys_in
from comity.protocols.paxos.options import PaxosOptions
from comity.protocols.paxos.proposer import Proposer, value_to_propose
from comity.protocols.paxos.tokens import merge_tokens
from comity.replica import KeyedProtocol

__all__ = [
    "PROTOCOL",
    "Acceptance",
    "Acceptor",
    "Learner",
    "PaxosCore",
    "PaxosOptions",
    "Proposer",
    "value_to_propose",
]

PROTOCOL = KeyedProtocol(
    name="paxos",
    summary="leaderless consensus for each key (CASPaxos)",
    options=PaxosOptions,
    codec=CODEC,
    keys_in=keys_in,
    semantics="register",
    majority_settles=True,
    build=PaxosCore,
    promise=promise,
    join_tokens=merge_tokens,
)
