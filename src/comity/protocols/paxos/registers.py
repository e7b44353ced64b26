"""The contents of a register: the client's value, and the last ballot in which each proposer changed it (its
mark).
"""

import msgspec

from comity.protocols.paxos.acceptor import Acceptance
from comity.protocols.paxos.ballots import Ballot
from comity.replica import NodeId

Marks = tuple[tuple[NodeId, int], ...]
"""(proposer, ballot counter of its last change) pairs, sorted by proposer."""


class Register(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The value on which acceptors agree.

    `value` is the client's value, or None for a deleted or unwritten key. `marks` holds, sorted by node, the
    ballot counter of each proposer's last change. A proposer uses it to find which of its attempts took
    effect.
    """

    value: bytes | None = None
    marks: Marks = ()


EMPTY = Register()

encode_register = msgspec.msgpack.Encoder().encode
encode_acceptance = msgspec.msgpack.Encoder().encode
"""The encoder of an acceptor's stored state for one key."""
_decode_register = msgspec.msgpack.Decoder(Register).decode
decode_acceptance = msgspec.msgpack.Decoder(Acceptance).decode
"""The decoder of a stored acceptor state. It raises `msgspec.DecodeError` on invalid input."""


def decode_register(data: bytes | None) -> Register:
    """Decode a register, or return the empty one for None. Raises `msgspec.DecodeError`."""
    return EMPTY if data is None else _decode_register(data)


_view_acceptance = msgspec.msgpack.Decoder(tuple[Ballot, Ballot, memoryview | None]).decode
_view_register = msgspec.msgpack.Decoder(tuple[memoryview | None, Marks]).decode


def decode_ballots(cell: bytes) -> tuple[Ballot, Ballot, Marks | None]:
    """Return a stored acceptor state's promise, its accepted ballot and, if it has a register, the marks.

    The client's value is not copied. Raises `msgspec.DecodeError`.
    """
    promise, accepted, register = _view_acceptance(cell)
    return promise, accepted, None if register is None else _view_register(register)[1]


def mark_of(marks: Marks, node: NodeId) -> int:
    """Return the ballot counter of the last change by `node`, or 0."""
    for other, counter in marks:
        if other == node:
            return counter
    return 0


def with_mark(marks: Marks, node: NodeId, counter: int, keep: tuple[NodeId, ...]) -> Marks:
    """Return `marks` updated for a change by `node` in ballot `counter`, without the marks of proposers not
    in `keep`.
    """
    if len(marks) == 1 and marks[0][0] == node:
        return ((node, counter),)
    others = [mark for mark in marks if mark[0] != node and mark[0] in keep]
    return tuple(sorted([*others, (node, counter)]))


def is_valid_register(value: bytes | None, counter: int) -> bool:
    """Return True if `value` is None, or a well-formed register that records no change in a ballot above
    `counter`.
    """
    if value is None:
        return True
    try:
        for _, mark in _decode_register(value).marks:
            if mark > counter:
                return False
    except msgspec.DecodeError:
        return False
    return True
