"""How sorted sets are encoded, rebuilt and shown outside the store."""

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from struct import Struct

from comity.store.rdb.flavors import Flavor
from comity.store.rdb.listpack import ziplist
from comity.store.rdb.payloads import BAD_FORMAT
from comity.store.rdb.reading import Reader, counted, one_listpack, packed
from comity.store.rdb.writing import length, strings
from comity.store.state.context import CommandContext
from comity.store.types.data_type import Call, Copying, Digest, Page, Preview, Words
from comity.store.types.digests import elements_in, sum_of
from comity.store.types.element_transfer import Elements, distinct
from comity.store.types.elements import HASH_BYTES, check_bytes, parse_double
from comity.store.types.previews import indexed_page, pairs, position, shown
from comity.store.types.sorted_sets.order import SCORE_BYTES, tree_contents
from comity.store.values.packing import STRINGS, PackedList
from comity.store.values.value import SORTED_SET, Value, new_value

_double = Struct("<d")


def to_rdb(value: Value, now_ms: int, flavor: Flavor | None) -> Iterator[bytes]:
    """See `DataType.to_rdb`."""
    yield from (b"\5", length(len(value.trees[0])))
    for places, scores in value.trees[0].spans():
        yield strings([place[HASH_BYTES:] for place in places], suffixes=map(_double.pack, scores))


def sortable(ctx: CommandContext, value: Value) -> tuple[Iterable[bytes], bool, bool]:
    """See `DataType.sortable`."""
    places = check_bytes(ctx, PackedList(value.trees[1].all_keys(), STRINGS))
    return (place[SCORE_BYTES:] for place in places), True, True


def _read_member_and_text_score(reader: Reader) -> list[bytes]:
    member, size = reader.string(), reader.take(1)[0]
    return [member, {253: b"nan", 254: b"inf", 255: b"-inf"}.get(size) or reader.take(size)]


def _read_member_and_score(reader: Reader) -> list[bytes]:
    return [reader.string(), repr(_double.unpack(reader.take(8))[0]).encode()]


def _of_entries(places: list[bytes], scores: list[float]) -> list[bytes]:
    items = zip(places, scores, strict=True)
    return [element for place, score in items for element in (place[HASH_BYTES:], repr(score).encode())]


def _zadd(key: bytes, found: list[bytes]) -> list[bytes]:
    return [b"ZADD", key, *chain.from_iterable(zip(found[1::2], found[::2], strict=True))]


def _build(ctx: CommandContext, found: PackedList[bytes]) -> Value:
    members = distinct(list(islice(found, 0, None, 2)))
    scores = [parse_double(text, BAD_FORMAT) for text in islice(found, 1, None, 2)]
    return new_value(SORTED_SET, ctx.rows).fill(*tree_contents(list(zip(members, scores, strict=True))))


def _digest(commands: Iterable[Words]) -> Digest:
    words = elements_in(commands)  # Adding 0.0 turns -0.0 into 0.0, as some encodings do.
    return Digest(sum_of((float(score) + 0.0, member) for score, member in zip(words, words, strict=True)))


async def _read_page(call: Call, key: bytes, cursor: bytes, count: int) -> Page:
    start = position(cursor)
    found = await call(b"ZRANGE", key, b"%d" % start, b"%d" % (start + count), b"WITHSCORES")
    rows = [{"member": shown(member), "score": score.decode()} for member, score in pairs(found)]
    return indexed_page(rows, start, count)


ELEMENTS = Elements(2, _of_entries, _zadd, _build)
RDB_CODECS = ELEMENTS.codecs(
    {
        3: counted(_read_member_and_text_score),
        5: counted(_read_member_and_score),
        12: packed(ziplist),
        17: one_listpack,
    }
)
PREVIEW = Preview(
    b"ZCARD", ("member", "members"), {"Rank": "text", "Member": "data", "Score": "number"}, _read_page
)
COPYING = Copying(_digest, repeatable=(b"ZADD",), has_portable_rebuild=True, has_fixed_encodings=True)
