"""The "rot-chunks" fault: snapshot chunks change in memory, where the checksum of a frame cannot see it."""

from collections.abc import Callable
from functools import partial

from comity.node.runtime.turn import Envelope
from comity.protocols.raft.messages import InstallSnapshot
from comity.replica import SeededRng
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.message_names import decode_messages

DAMAGED_SHARE = 0.2


def rot_chunks(cluster: Cluster) -> Callable[[], None]:
    """Flip a bit in some of Raft's snapshot chunks, until the returned function is called."""
    stream = SeededRng(cluster.case.seed, "rotten chunks")

    def damaged(envelope: Envelope) -> Envelope:
        for message in decode_messages(cluster.codecs, [envelope]):
            if isinstance(message, InstallSnapshot) and stream.chance(DAMAGED_SHARE):
                group, kind, body = envelope
                changed = bytearray(body)
                at = stream.pick((0, stream.below(len(message.data))))  # The header is a small target.
                changed[changed.index(message.data) + at] ^= 1 << stream.below(8)
                return group, kind, bytes(changed)
        return envelope

    cluster.network.damage = damaged
    return partial(setattr, cluster.network, "damage", None)
