"""Input from peers: delivers each message of a frame to a group or to a handler of the node."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import msgspec

from comity.node.groups.base import PROXY_KEY_BIT
from comity.node.groups.peers import Peers
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.flow.control import FLOW_KINDS
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.formation import KIND_FORMATION
from comity.node.runtime.own_state import Standing
from comity.replica import NodeId

PeerHandler = Callable[[NodeId, int, bytes | memoryview], None]
"""A function that is called with the sender, the group number and the encoded message."""


def decoding_handler[Message: msgspec.Struct](
    message_type: type[Message], handler: Callable[[NodeId, int, Message], None]
) -> PeerHandler:
    """Return a `PeerHandler` that decodes a message of this type and passes it to `handler`."""
    return lambda peer, number, body: handler(peer, number, messages.decode(message_type, body))


@dataclass(eq=False)
class PeerInput:
    """The entry point through which an I/O driver passes frames from peers."""

    context: NodeContext
    router: KeyRouter
    peers: Peers
    handlers: Mapping[int, PeerHandler]
    """The handlers of the messages that are addressed to the node and not to one group, by kind."""

    def on_frame(self, peer: NodeId, envelopes: Sequence[tuple[int, int, bytes | memoryview]]) -> None:
        """Deliver the messages of one frame. Malformed and unexpected messages are counted and dropped. The
        whole frame is ignored if the peer has been rejected, or if this node has lost its state. An old copy
        only stays out of replication, because it may yet be accepted.
        """
        context, peers = self.context, self.peers
        if context.own_state.standing is not Standing.ADMITTED or peer in peers.rejected:
            if peer in peers.rejected or context.own_state.standing is Standing.EMPTY:
                return
            if peer not in context.own_state.newer_members:
                envelopes = [each for each in envelopes if each[1] not in messages.REPLICATION_KINDS]
        peers.last_contact_ns[peer] = context.now_ns
        context.metrics.peer_frames += 1
        for number, kind, body in envelopes:
            try:
                if kind == messages.KIND_CORE:
                    accepted = peers.on_core_message(peer, number, body)
                elif kind in FLOW_KINDS:
                    if whole := context.flow.receive(peer, number, kind, body):
                        context.memory.note_size(len(whole[2]))
                        self.on_frame(peer, (whole,))
                    accepted = True
                elif (
                    peers.config.charters_only
                    and not peers.config.is_stopped_for_repair
                    and kind != KIND_FORMATION
                ):
                    accepted = False
                elif handler := self.handlers.get(kind):
                    handler(peer, number, body)
                    accepted = True
                else:
                    key = number | PROXY_KEY_BIT if kind in messages.PROXY_KINDS else number
                    group = self.router.by_schedule_key(key)
                    accepted = group is not None and group.on_message(peer, kind, body)
            except msgspec.DecodeError as error:
                context.log_event("peer message refused", peer=peer, number=number, error=str(error))
                accepted = False
            if not accepted:
                context.metrics.peer_messages_refused += 1
