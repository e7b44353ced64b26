"""Makes KEYS, SCAN, RANDOMKEY and DBSIZE in a script as safe as the reads of named keys.

A listing has no version to compare. So a run records what it asked for, with a digest of the keys that
matched, and each replica repeats the listing when it validates the run. Unlike a version of the whole key
set, this costs other writes nothing, and only a change to the result is a conflict. Since cluster format 10.

From format 12 on, the run also records the stamp of the group's `KeySet`. While that stays the same, so does
the result, and the listing is not repeated.

Comparing digests in two reads outside the log would miss a key that moves to another shard and back.
"""

from collections.abc import Callable, Iterable, Iterator

import msgspec
from msgspec.structs import astuple, replace
from xxhash import xxh3_64

from comity.formats.versions import FIRST
from comity.store.command import command
from comity.store.commands.keys import scan_options, type_of
from comity.store.commands.migration import MALFORMED, MOVED
from comity.store.compat.arguments import integer
from comity.store.compat.glob import matcher
from comity.store.compat.replies import bulk
from comity.store.engines.layout import EXPIRES_MS, HASH_BYTES, VALUE, Cell
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_KEY_SET_STAMPS, WITH_LOCKED_EXPIRY
from comity.store.state.context import CommandContext, KeySet
from comity.store.state.name_filter import NameFilter
from comity.store.state.probe_keys import count_probe_keys, is_probe_key

LIST_KEYS = b"COMITY.LIST"

POSITIONS = 1 << 8 * HASH_BYTES

LISTING = -3
"""In place of a `Read`'s last deletion: its key is an encoded `Listing`, and its version is the digest."""

PLACE_OVERHEAD_BYTES = 60
"""The memory of a listed key beyond its length."""

TOO_MANY_KEYS = (
    b"ERR a script can list at most %d bytes of keys in another shard: nothing was done; scan outside the "
    b"script"
)


class Listing(msgspec.Struct, array_like=True, frozen=True):
    """The keys of a group that match a pattern and a type, in a range of the hash order."""

    pattern: bytes | None
    """None if only the number of all keys matters."""
    now_ms: int
    """The time at which the keys are unexpired."""
    type_name: bytes = b""
    """Empty for all types."""
    start: int = 0
    end: int = 0
    """The position after the range, or 0 for the end of the hash order."""


class StampedListing(Listing, frozen=True):
    """A listing in a `Read`."""

    stamp: int = 0
    """The `stamp_of` the keys that were listed."""


class ListedKeys(msgspec.Struct, array_like=True):
    """The reply to COMITY.LIST."""

    digest: int
    places: list[bytes]
    """The hash and name of each key, in order."""
    stamp: int = 0
    """The `stamp_of` the keys that were listed."""


_encode = msgspec.msgpack.Encoder().encode
_decode_listing = msgspec.msgpack.Decoder(Listing).decode
_decode_stamped = msgspec.msgpack.Decoder(StampedListing).decode
_decode_listed = msgspec.msgpack.Decoder(ListedKeys).decode


def listing_of(args: list[bytes], now_ms: int) -> Listing:
    """Return all that a command such as KEYS may depend on. Raises `CommandError` if it is invalid."""
    name = args[0].upper()
    if name == b"DBSIZE":
        return Listing(None, now_ms)
    if name == b"SCAN":
        options = scan_options(args)
        listing = Listing(options.pattern, now_ms, options.type_name)
    else:
        listing = Listing(args[1] if name == b"KEYS" else b"*", now_ms)
    matcher(listing.pattern or b"")
    return listing


def selector(listing: Listing) -> Callable[[bytes, Cell], bool]:
    """Return the test of whether a key in a listing's range belongs to its result. The test takes what a walk
    yields, and raises `CommandError` if the pattern is too expensive for the key.
    """
    matches, now_ms, type_name = matcher(listing.pattern or b""), listing.now_ms, listing.type_name

    def selects(place: bytes, cell: Cell) -> bool:
        if 0 < cell[EXPIRES_MS] <= now_ms or (type_name and type_name != type_of(cell[VALUE])):
            return False
        key = place[HASH_BYTES:]
        return not is_probe_key(key) and bool(matches(key))

    return selects


def _places(ctx: CommandContext, listing: Listing) -> Iterator[bytes]:
    selects = selector(listing)
    walk = ctx.walk_selected(listing.start, listing.end, NameFilter(listing.pattern or b""))
    return (place for place, cell in walk if selects(place, cell))


def _digest(places: Iterable[bytes]) -> int:
    state = xxh3_64()
    for place in places:
        state.update(place)
    return state.intdigest()


def digest_of(ctx: CommandContext, listing: Listing) -> int:
    """Return a digest of a listing's result, or the number of keys if it only counts them."""
    if listing.pattern is None:
        return ctx.keys - count_probe_keys(ctx.walk)
    try:
        return _digest(_places(ctx, listing))
    except CommandError:  # The pattern is too expensive for one of the keys.
        return 0


def stamp_of(key_set: KeySet | None, listing: Listing) -> int:
    """Return the stamp of a set of keys if their names alone decide a listing's result, and otherwise 0."""
    if key_set is None or listing.type_name or 0 < key_set.first_expiry_ms <= listing.now_ms:
        return 0
    return key_set.stamp


def _current_stamp(ctx: CommandContext, listing: Listing) -> int:
    return stamp_of(ctx.key_set(), listing) if ctx.format >= WITH_KEY_SET_STAMPS else 0


def _up_to_date(ctx: CommandContext, listing: Listing) -> Listing:
    """Return a listing that also leaves out the keys that have expired since its time, as if they were
    reclaimed.
    """
    if listing.now_ms < ctx.now_ms and ctx.format >= WITH_LOCKED_EXPIRY:
        return replace(listing, now_ms=ctx.now_ms)
    return listing


def as_read(listing: Listing, digest: int, stamp: int = 0) -> tuple[bytes, int, int]:
    """Return the `Read` that validates a listing."""
    return _encode((*astuple(listing), stamp) if stamp else listing), digest, LISTING


def is_listing_current(ctx: CommandContext, encoded: bytes, digest: int) -> bool:
    """Return whether the listing in a `Read` still has the same result."""
    try:
        read = _decode_stamped(encoded)
        listing = _up_to_date(ctx, read)
        if listing.pattern is not None:  # The work counts towards the budget of the log entry.
            ctx.scanned_count += ctx.keys * ((listing.end - listing.start - 1) % POSITIONS + 1) // POSITIONS
        if read.stamp and read.stamp == _current_stamp(ctx, listing):
            return True
        return digest_of(ctx, listing) == digest
    except msgspec.MsgspecError, OverflowError:
        return False


def encode_list_keys(max_bytes: int, version: int, listing: Listing) -> list[bytes]:
    """Return the COMITY.LIST command. `version` is the catalogue version that chose the group."""
    return [LIST_KEYS, b"%d" % max_bytes, b"%d" % version, _encode(listing)]


def decode_listed_keys(reply: bytes) -> ListedKeys:
    """Decode the reply to COMITY.LIST."""
    return _decode_listed(reply.partition(b"\r\n")[2][:-2])


def _listed_keys_reply(listed: ListedKeys) -> bytes:
    return bulk(_encode(listed if listed.stamp else (listed.digest, listed.places)))


def list_keys(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.LIST bytes version listing: return a listing's result. Fail if it exceeds `bytes`."""
    if integer(args[2]) < ctx.frozen_version:
        return MOVED
    try:
        listing = _up_to_date(ctx, _decode_listing(args[3]))
    except msgspec.MsgspecError:
        raise CommandError(MALFORMED) from None
    if listing.pattern is None:
        return _listed_keys_reply(ListedKeys(digest_of(ctx, listing), []))
    places, room = [], integer(args[1])
    for place in _places(ctx, listing):
        places.append(place)
        room -= len(place)
        ctx.hold(PLACE_OVERHEAD_BYTES + 3 * len(place))  # The reply is copied once.
        if room < 0:
            raise CommandError(TOO_MANY_KEYS % integer(args[1]))
    return _listed_keys_reply(ListedKeys(_digest(places), places, _current_stamp(ctx, listing)))


# fmt: off
COMMANDS = (
    command(
        "COMITY.LIST bytes version listing", 4, "readonly internal reads_any_key", list_keys, "comity",
        "7.0.0", "Return the names of keys to a node that runs a script across shards", min_format=FIRST,
    ),
)
# fmt: on
