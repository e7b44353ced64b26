"""Digests of a group's logical state, independent of how it is cached and stored."""

from hashlib import blake2b
from itertools import chain, islice, zip_longest

import msgspec

from comity.store.engines.layout import VALUE
from comity.store.machine.batch_dedup import BatchDedupTable
from comity.store.state.context import CommandContext
from comity.store.state.deletions import encode_words

DIGEST_BYTES = 32
MAX_SAMPLED_ITEMS, SAMPLED_BYTES = 100, 1 << 20
"""A sample covers at most `MAX_SAMPLED_ITEMS` keys and `MAX_SAMPLED_ITEMS` elements of each, and
about `SAMPLED_BYTES`.
"""


def digest_of(context: CommandContext, origins: BatchDedupTable, stamp_ms: int) -> bytes:
    """Return a digest of all state on which replicas that applied the same entries must agree."""
    state = blake2b(digest_size=DIGEST_BYTES)
    encode = msgspec.msgpack.Encoder().encode
    state.update(encode((context.keys, context.expiry.count, stamp_ms, context.clients.lru_clock)))
    for place, cell in context.walk():
        if cell[VALUE].__class__ is bytes:
            state.update(encode((place, cell)))
        else:
            state.update(encode((place, cell[1:])))
            for entry in cell[VALUE].content():
                state.update(encode(entry))
    state.update(encode_words(context.deletions.by_bucket))
    for _, block in context.deletions.rows():
        state.update(block)
    state.update(encode((context.catalogue_version, context.catalogue, context.frozen_version)))
    state.update(context.txns.encode())
    if context.leases is not None:
        state.update(context.leases.encode())
    for origin, row in origins.records():
        state.update(encode((origin, row)))
    for client, record in context.clients.records():
        state.update(encode((client, record)))
    state.update(encode(context.clients.expired.periods()))
    state.update(context.feed.header())
    for events in context.feed.records_after(context.feed.trimmed_through):
        context.rows.step()
        state.update(encode(events))
    if context.search_indexes.version:
        state.update(encode(context.search_indexes.version))
    if context.search_indexes.deferred:
        state.update(encode(context.search_indexes.deferred))
    for _, index in sorted(context.search_indexes.items()):
        definition = index.definition.stored_form()
        state.update(encode((definition, *index.progress_form(), [len(tree) for tree in index.trees])))
        for tree in index.trees:
            for leaf in tree.spans():
                for entry in zip_longest(*leaf):
                    state.update(encode(entry))
    return state.digest()


def sampled_digest_of(context: CommandContext, index: int) -> bytes:
    """Return a cheap digest of the key counts and of a small sample of keys, which varies with `index`."""
    encode = msgspec.msgpack.Encoder().encode
    state = blake2b(encode((index, context.keys, context.expiry.count)), digest_size=DIGEST_BYTES)
    room = SAMPLED_BYTES
    cells = chain(context.walk(int.from_bytes(state.digest()[:8], "big")), context.walk())
    for place, (value, *stamps) in islice(cells, min(MAX_SAMPLED_ITEMS, context.keys)):
        for part in [value] if value.__class__ is bytes else islice(value.content(), MAX_SAMPLED_ITEMS):
            data = encode((place, stamps, part))
            state.update(data)
            if (room := room - len(data)) < 0:
                return state.digest()
    return state.digest()
