"""Group membership and the operations that change it."""

import msgspec

from comity.replica.effects import NodeId


class Member(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A node's ID and the host:port addresses of its peer port and Redis port."""

    node: NodeId
    peer: str = ""
    redis: str = ""


class Members(msgspec.Struct, frozen=True, array_like=True):
    """A membership configuration (Ongaro's thesis, chapter 4). All tuples are sorted.

    `outgoing` holds the old voters of a joint configuration, and is otherwise empty. `learners` receive the
    log, but are in neither voter set. `known` has the addresses of every member.
    """

    voters: tuple[NodeId, ...]
    outgoing: tuple[NodeId, ...] = ()
    learners: tuple[NodeId, ...] = ()
    known: tuple[Member, ...] = ()

    @property
    def joint(self) -> bool:
        """Whether this is a joint configuration, which needs a majority of both voter sets."""
        return bool(self.outgoing)

    def everyone(self) -> tuple[NodeId, ...]:
        """Return all voters and learners, sorted."""
        return tuple(sorted({*self.voters, *self.outgoing, *self.learners}))

    def votes(self, node: NodeId) -> bool:
        """Return True if `node` is in either voter set."""
        return node in self.voters or node in self.outgoing

    def quorum(self, nodes: set[NodeId] | frozenset[NodeId]) -> bool:
        """Return True if `nodes` includes a majority of the voters, and of the outgoing voters if any."""
        return _majority(self.voters, nodes) and (not self.outgoing or _majority(self.outgoing, nodes))

    def member(self, node: NodeId) -> Member | None:
        """Return the addresses of `node`, or None if they are unknown."""
        for known in self.known:
            if known.node == node:
                return known
        return None


def _majority(voters: tuple[NodeId, ...], nodes: set[NodeId] | frozenset[NodeId]) -> bool:
    return len(nodes.intersection(voters)) * 2 > len(voters)


class AddMember(msgspec.Struct, frozen=True, array_like=True, tag="add"):
    """A request to add a node as a learner."""

    member: Member


class PromoteMember(msgspec.Struct, frozen=True, array_like=True, tag="promote"):
    """A request to make a caught-up learner a voter, through a joint configuration."""

    node: NodeId


class RemoveMember(msgspec.Struct, frozen=True, array_like=True, tag="remove"):
    """A request to remove a learner, or a voter through a joint configuration."""

    node: NodeId


class ReplaceMembers(msgspec.Struct, frozen=True, array_like=True, tag="replace"):
    """A request to replace the voter set in one joint change. Each new voter must already be a member."""

    voters: tuple[NodeId, ...]


class TransferLeadership(msgspec.Struct, frozen=True, array_like=True, tag="transfer"):
    """A request to transfer leadership to `node`, or to the most up-to-date voter if it is 0."""

    node: NodeId = 0


Operation = AddMember | PromoteMember | RemoveMember | ReplaceMembers | TransferLeadership

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Members)


def encode_members(members: Members) -> bytes:
    """Encode a membership for a MEMBERS entry or a snapshot."""
    return _encoder.encode(members)


def decode_members(data: bytes) -> Members:
    """Decode a membership. Raises `msgspec.DecodeError` on invalid input."""
    try:
        return _decoder.decode(data)
    except UnicodeDecodeError as error:
        raise msgspec.DecodeError(f"an address is not valid UTF-8: {error}") from None
