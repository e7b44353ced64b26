"""Joining two session tokens gives a token that covers both, for every leaderless protocol."""

from comity.protocols.gossip.core import GossipCore
from comity.protocols.gossip.vectors import decode_token, encode_token
from comity.protocols.paxos.core import PaxosCore
from comity.protocols.paxos.tokens import MANY_KEYS_TOKEN, token_after
from comity.protocols.quorum.core import QuorumCore


def test_quorum_token_join_keeps_later_timestamp() -> None:
    join = QuorumCore.__new__(QuorumCore).join_tokens
    early, late = (7).to_bytes(8, "big"), (300).to_bytes(8, "big")
    assert join(early, late) == join(late, early) == late
    assert join(b"", early) == join(early, b"") == early


def test_gossip_token_join_keeps_maximum_per_origin() -> None:
    join = GossipCore.__new__(GossipCore).join_tokens
    left, right = encode_token({1: 5, 2: 1}), encode_token({2: 4, 3: 9})
    assert decode_token(join(left, right)) == decode_token(join(right, left)) == {1: 5, 2: 4, 3: 9}
    assert join(b"junk", left) == join(left, b"junk") == left
    assert join(b"", b"") == b""


def test_paxos_token_join_keeps_higher_ballot_or_marks_many_keys() -> None:
    join = PaxosCore.__new__(PaxosCore).join_tokens
    early, late = token_after(b"", b"a", (1, 2)), token_after(b"", b"a", (3, 1))
    other = token_after(b"", b"b", (1, 1))
    assert join(early, late) == join(late, early) == late
    assert join(early, other) == MANY_KEYS_TOKEN
    assert join(MANY_KEYS_TOKEN, late) == join(late, MANY_KEYS_TOKEN) == MANY_KEYS_TOKEN
    assert join(b"", late) == late
