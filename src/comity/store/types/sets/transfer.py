"""How sets are encoded, rebuilt and shown outside the store."""

from collections.abc import Iterable, Iterator, Mapping

from comity.store.compat.arguments import is_integer
from comity.store.engines.layout import HASH_BYTES
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.listpack import decode_intset
from comity.store.rdb.reading import counted, one_listpack, packed
from comity.store.rdb.writing import length, strings
from comity.store.state.context import CommandContext
from comity.store.types.data_type import Call, Copying, Digest, Page, Preview, Words
from comity.store.types.digests import elements_in, sum_of
from comity.store.types.element_transfer import Elements, distinct, listpack_or
from comity.store.types.elements import check_bytes, member_keys, members_of
from comity.store.types.previews import scan_page, shown
from comity.store.types.small_order import inserted, with_order
from comity.store.values.packing import STRINGS, PackedList
from comity.store.values.value import SET, Value, new_value


def encoding_name(value: Value, limits: Mapping[str, int]) -> bytes:
    """See `DataType.encoding_name`."""
    tree = value.trees[0]
    if len(tree) <= limits["set-max-intset-entries"] and all(map(is_integer, members_of(tree.span_keys()))):
        return b"intset"
    return listpack_or(b"hashtable")(value, limits)


def to_rdb(value: Value, now_ms: int, flavor: Flavor | None) -> Iterator[bytes]:
    """See `DataType.to_rdb`."""
    yield from (b"\2", length(len(value.trees[0])))
    for places, _ in inserted(value, value.trees[0]):
        yield strings(members_of(places))


def sortable(ctx: CommandContext, value: Value) -> tuple[Iterable[bytes], bool, bool]:
    """See `DataType.sortable`."""
    places = check_bytes(ctx, PackedList(value.trees[0].all_keys(), STRINGS))
    return (place[HASH_BYTES:] for place in places), False, False


def _build(ctx: CommandContext, found: PackedList[bytes]) -> Value:
    places = member_keys(distinct(list(found)))
    return with_order(ctx, new_value(SET, ctx.rows).fill((sorted(places), [])), places)


def _digest(commands: Iterable[Words]) -> Digest:
    return Digest(sum_of(elements_in(commands)))


async def _read_page(call: Call, key: bytes, cursor: bytes, count: int) -> Page:
    found, following = await scan_page(call, b"SSCAN", key, cursor, count)
    return [{"member": shown(member)} for member in sorted(found)], following


ELEMENTS = Elements(
    1, lambda places, _: members_of(places), lambda key, found: [b"SADD", key, *found], _build
)
RDB_CODECS = ELEMENTS.codecs(
    {2: counted(lambda reader: [reader.string()]), 11: packed(decode_intset), 20: one_listpack}
)
PREVIEW = Preview(b"SCARD", ("member", "members"), {"Member": "data"}, _read_page)
COPYING = Copying(_digest, repeatable=(b"SADD",), has_portable_rebuild=True, has_fixed_encodings=True)
