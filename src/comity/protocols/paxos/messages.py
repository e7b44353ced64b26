"""The messages of CASPaxos and their codec.

A turn's requests to a peer are batched in an `Asks`, and its responses in an `Answers`. Items carry only the
counter of a ballot; its node is the sender of the `Asks` or the receiver of the `Answers`. No message names
its receiver, so one object can be sent to several peers.
"""

from collections.abc import Iterator, Sequence
from itertools import chain, repeat
from operator import itemgetter
from typing import Annotated, Any

import msgspec

from comity.protocols.paxos.ballots import MAX_COUNTER
from comity.replica import Codec

Natural = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
"""A non-negative epoch, node ID or timestamp."""

Counter = Annotated[int, msgspec.Meta(ge=0, le=MAX_COUNTER)]
"""A ballot counter, or a request ID taken from the same sequence."""

WireBallot = tuple[Counter, Natural]
MAX_KEYS = 1 << 17
"""The maximum number of keys in one `Learn`."""


class Prepare(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A phase 1a request for a promise."""

    key: bytes
    counter: Counter


class Accept(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """A phase 2a request to accept `value` in the sender's ballot `counter`.

    A nonzero `following` is the counter of the sender's next ballot, whose prepare is piggybacked on this
    request.
    """

    key: bytes
    counter: Counter
    following: Counter
    value: bytes


class Peek(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """A read of the last accepted proposal, without a promise. `number` is a unique request ID."""

    key: bytes
    number: Counter


class Learn(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """A notice that the sender's ballots with `counters` are chosen for the corresponding `keys`."""

    keys: Annotated[list[bytes], msgspec.Meta(max_length=MAX_KEYS)]
    counters: Annotated[list[Counter], msgspec.Meta(max_length=MAX_KEYS)]


class Release(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """A request that a proposer drop its cached promise for `key`, advance past `ballot`, and report whether
    it has an undecided write of the key (CASPaxos, section 3.1, step 2b).
    """

    key: bytes
    ballot: WireBallot


class Erase(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """A request that an acceptor erase `key` if it still holds the tombstone of `ballot` (step 2d)."""

    key: bytes
    ballot: WireBallot


class Survey(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """A request that a replica confirm the view. The reply's message reports its highest erased ballot
    counter.
    """

    number: Counter


class Promised(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    """A phase 1b response: a promise, with the last accepted ballot and value."""

    key: bytes
    counter: Counter
    accepted: WireBallot
    value: bytes | None


class Accepted(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """A phase 2b response. `promised` is True if the acceptor's promise is now the `following` ballot."""

    key: bytes
    counter: Counter
    promised: bool


class Conflict(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """An acceptor's rejection of the ballot `counter`, because it has promised the higher ballot `promise`.

    `clean` means that it is certain never to have accepted the rejected ballot.
    """

    key: bytes
    counter: Counter
    promise: WireBallot
    clean: bool


class Peeked(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11):
    """The response to `Peek`: the last accepted ballot and value."""

    number: Counter
    accepted: WireBallot
    value: bytes | None


class Released(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=12):
    """The response to `Release`. `free` is True if the proposer has no undecided write of the key."""

    key: bytes
    ballot: WireBallot
    free: bool


class Erased(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=13):
    """The response to `Erase`. `gone` is True if the acceptor no longer stores the key."""

    key: bytes
    ballot: WireBallot
    gone: bool


class Surveyed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=14):
    """The response to `Survey`."""

    number: Counter


class Offer(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=15):
    """Keys with a ballot that the receiver may have missed. `number` is a unique request ID.

    `wants_all` asks the receiver to offer all its registers in return.
    """

    number: Counter
    entries: Annotated[list[tuple[bytes, WireBallot]], msgspec.Meta(max_length=MAX_KEYS)]
    wants_all: bool = False


class Offered(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=16):
    """The response to `Offer`: its first `count` entries are up to date or being repaired."""

    number: Counter
    count: Natural


Ask = Prepare | Accept | Peek | Learn | Release | Erase | Survey | Offer
"""Any request in an `Asks` batch."""
Answer = Promised | Accepted | Conflict | Peeked | Released | Erased | Surveyed | Offered
"""Any response in an `Answers` batch."""


class Asks(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A batch of requests from a proposer in view `epoch`.

    `floor` is the sender's highest erased ballot counter. `sent_ns` is its clock at sending, to be echoed for
    RTT measurement, or 0.
    """

    epoch: Natural
    floor: Counter
    items: list[Ask]
    sent_ns: Natural = 0


class Answers(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A batch of responses in view `epoch`. `floor` is as in `Asks`, and `sent_ns` echoes that of the
    earliest request batch.
    """

    epoch: Natural
    floor: Counter
    items: list[Answer]
    sent_ns: Natural = 0


class Stale(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """The response to a request from an old view. `epoch` is the responder's current epoch."""

    epoch: Natural


Message = Asks | Answers | Stale

CODEC = Codec(encode=msgspec.msgpack.Encoder().encode, decode=msgspec.msgpack.Decoder(Message).decode)
"""The MessagePack codec of Paxos messages. `decode` raises `msgspec.DecodeError` on invalid input."""


def total_size_of(items: Sequence[Ask | Answer]) -> int:
    """Return the sum of `size_of` over `items`, without a call for each."""

    def present(field: str) -> Iterator[Any]:
        return filter(None, map(getattr, items, repeat(field), repeat(None)))

    learned = list(chain.from_iterable(present("keys")))
    learned += map(itemgetter(0), chain.from_iterable(present("entries")))
    strings = chain(present("key"), present("value"), learned)
    return 32 * len(items) + 16 * len(learned) + sum(map(len, strings))


def size_of(item: Ask | Answer) -> int:
    """Return the approximate encoded size of a request or response, in bytes."""
    if type(item) is Learn:
        return 32 + sum(map(len, item.keys)) + 16 * len(item.keys)
    if type(item) is Offer:
        return 32 + sum(len(key) + 16 for key, _ in item.entries)
    size = 32
    value = getattr(item, "value", None)
    if value is not None:
        size += len(value)
    key = getattr(item, "key", None)
    if key is not None:
        size += len(key)
    return size


def keys_in(message: Message) -> list[bytes]:
    """Return the keys that the receiver of a message looks up."""
    items = message.items if isinstance(message, Asks) else ()
    keys = [item.key for item in items if not isinstance(item, (Learn, Survey, Offer))]
    if len(keys) < len(items):
        keys += [key for item in items if type(item) is Offer for key, _ in item.entries]
    return keys
