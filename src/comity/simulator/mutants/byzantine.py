"""Mutants of Byzantine replication. Most are exposed only by a Byzantine node that exploits them."""

from typing import Any

import msgspec
from msgspec.structs import replace

from comity.keyspaces.catalogue import Catalogue
from comity.protocols.byzantine import ByzantineCore, block_store, mempool, messages
from comity.protocols.byzantine.charter import Charter
from comity.protocols.byzantine.client import BftClient
from comity.protocols.byzantine.consensus import Consensus
from comity.protocols.byzantine.height import Height
from comity.protocols.byzantine.messages import Vote, has_valid_signature
from comity.protocols.byzantine.roster import Roster
from comity.protocols.byzantine.state_transfer import StateTransferClient
from comity.simulator.mutants.mutation import Mutant, Replacement, always
from comity.simulator.mutants.plans import Plan, often, world
from comity.simulator.settings import Settings

_digest, _enter, _start, _is_valid = (
    Vote.digest,
    Height.enter_round,
    ByzantineCore.start,
    Consensus.is_valid_block,
)
"""The original methods, which the mutants wrap."""

NO_FAULTS_PLAN = world(Settings())
LOSSY = world(Settings(loss=0.15, reorder=0.1))
CRASHES = world(Settings(fsync_us=(1000, 12_000)), often("crash", 60, 2, 10))
LONG_CRASHES_PLAN = world(Settings(), often("crash", 1500, 1500))


def count_repeated(self: Height, votes: list[Vote]) -> bool:
    """Count votes towards a quorum without removing duplicates from the same replica."""
    return len(votes) >= self.quorum and all(has_valid_signature(self.charter, vote) for vote in votes)


def enter_unlocked(self: Height, round_: int) -> None:
    """Enter a round, and drop the lock held from earlier rounds."""
    _enter(self, round_)
    self.locked_certificate = None


def deliver_from_base(self: ByzantineCore, now_ns: int) -> None:
    """Start as if no block after the last snapshot had been delivered."""
    self.delivered_height = self.block_store.base.height
    _start(self, now_ns)


def valid_at_any_time(self: Consensus, data: bytes) -> bool:
    """Validate a block without checking its timestamp."""
    block = messages.read_block(data)
    return block is not None and _is_valid(self, messages.encode(replace(block, stamp_ms=0)))


def amend_without_signature(charter: Charter, data: bytes) -> Charter:
    """Accept an amended charter without verifying the operator's signature."""
    return msgspec.json.decode(data, type=Charter)


def signed_without(**left_out: int) -> Replacement:
    """Return a patch that leaves the given fields of a vote out of its signed digest."""
    return Vote, "digest", lambda vote, identity: _digest(replace(vote, **left_out), identity)


def mutant(
    name: str, wrong: str, rule: str, change: Replacement, lies: str, plan: Plan = NO_FAULTS_PLAN, **more: Any
) -> Mutant:
    """Build a mutant with one patch. `lies` names the attacker's misbehaviors, separated by spaces."""
    return Mutant(
        name=f"byzantine-{name}",
        wrong=wrong,
        rule=rule,
        replacements=(change,),
        lies=tuple(lies.split()),
        plan=plan,
        protocol="byzantine",
        nodes=4,
        per_second=30,
        **more,
    )


VOTE_ONCE_RULE = "an honest replica votes once per step, even after a crash"
QUORUM_OVERLAP_RULE = "any two quorums share an honest replica (Tendermint, lemma 1)"
SIGNATURE_SCOPE_RULE = "a signature is valid for one message in one context"
VALID_BLOCK_RULE = "replicas vote only for valid blocks (Tendermint, line 23)"
MATCHING_REPLIES_RULE = "a result needs f+1 matching replies (Castro & Liskov 4.1, 4.3)"
CHARTER_RULE = "only the operator's signature can change a charter"

# fmt: off
MUTANTS = (
    mutant("votes-before-durable", "sends votes before they are durable", VOTE_ONCE_RULE,
           (Roster, "broadcast_durable", Roster.broadcast), "delay", CRASHES),
    mutant("forgets-votes", "ignores its stored votes and lock on restart", VOTE_ONCE_RULE,
           (block_store.BlockStore, "restore_votes_and_locks", always(None)), "delay", CRASHES),
    mutant("counts-twice", "counts duplicate votes from one replica", QUORUM_OVERLAP_RULE,
           (Height, "is_quorum", count_repeated), "forge"),
    mutant("small-quorum", "treats f+1 votes as a quorum", QUORUM_OVERLAP_RULE,
           (Charter, "quorum", property(lambda charter: charter.max_faulty + 1)), "equivocate"),
    mutant("forgets-lock", "drops its lock in the next round", "locks persist (Tendermint, lines 23 and 29)",
           (Height, "enter_round", enter_unlocked), "flatter equivocate", LOSSY),
    mutant("forwards-nothing", "does not forward the prevotes that caused its lock",
           "a message that reaches one honest replica reaches all (Tendermint, section II)",
           (Consensus, "broadcast_prevote_certificate", always(None)), "flatter equivocate desert", LOSSY),
    mutant("delivers-twice", "delivers decisions again after a restart", "each entry is applied once",
           (ByzantineCore, "start", deliver_from_base), "delay", LONG_CRASHES_PLAN),
    mutant("signs-no-round", "signs votes without their round", SIGNATURE_SCOPE_RULE,
           signed_without(round=0), "forge equivocate flatter", LOSSY),
    mutant("signs-no-height", "signs votes without their height", SIGNATURE_SCOPE_RULE,
           signed_without(height=0), "forge"),
    mutant("signs-no-keyspace", "signs votes without their keyspace", SIGNATURE_SCOPE_RULE,
           (Vote, "digest", lambda vote, identity: _digest(vote, b"")), "forge"),
    mutant("checks-no-signature", "does not verify the signatures in a certificate", SIGNATURE_SCOPE_RULE,
           (Charter, "verify_replica", always(True)), "forge"),
    mutant("takes-any-request", "votes for requests that no client has signed", VALID_BLOCK_RULE,
           (mempool.Mempool, "is_valid", always(True)), "forge"),
    mutant("takes-any-time", "votes for a block with a future timestamp", VALID_BLOCK_RULE,
           (Consensus, "is_valid_block", valid_at_any_time), "forge"),
    mutant("takes-any-format", "votes for a block in a format that the charter does not name", CHARTER_RULE,
           (Consensus, "has_valid_format", always(True)), "forge"),
    mutant("answers-not-compared", "a client counts replies without comparing them", MATCHING_REPLIES_RULE,
           (BftClient, "count_matching", lambda asking, digest: len(asking.reply_digests)), "answer"),
    mutant("answers-to-anything", "a client counts replies to an earlier request", MATCHING_REPLIES_RULE,
           (BftClient, "matches_request", always(True)), "answer"),
    mutant("snapshot-from-one", "installs a snapshot that only one replica offers", MATCHING_REPLIES_RULE,
           (StateTransferClient, "includes_honest", always(True)), "snapshot", LONG_CRASHES_PLAN),
    mutant("chunks-not-compared", "does not verify snapshot chunks against the signed hashes",
           MATCHING_REPLIES_RULE,
           (StateTransferClient, "is_signed_chunk", always(True)), "snapshot", LONG_CRASHES_PLAN),
    mutant("amended-by-anybody", "accepts a charter amendment signed by a replica", CHARTER_RULE,
           (block_store, "amended", amend_without_signature), "forge"),
    mutant("obeys-the-catalogue", "takes its membership from the metadata group", CHARTER_RULE,
           (Catalogue, "refers_to_group", always(False)), "delay"),
)
# fmt: on
