"""Reads of small hashes that hand their elements straight to a script.

Encoding an array as RESP and parsing it again costs several times more than the read itself. Each function
here returns the elements, or leaves the command to its handler if the hash is not small and plain.
"""

from __future__ import annotations

from collections.abc import Callable

from xxhash import xxh3_64_digest

from comity.store.context import CommandContext
from comity.store.execution import execute
from comity.store.scripts.lua import MAX_DIRECT_ELEMENTS, Reply
from comity.store.types.elements import HASH_BYTES
from comity.store.values.tree import MAX_LEAF_BYTES
from comity.store.values.value import HASH

MAX_REPLY_BYTES = 1 << 20
"""An upper bound on the encoded size of a direct reply. A lower limit on replies needs the handlers."""


def _hmget(ctx: CommandContext, args: list[bytes]) -> Reply:
    value = ctx.value(args[1], HASH)
    if ctx.protocol != 2 or len(args) > MAX_DIRECT_ELEMENTS:
        return execute(ctx, args)
    if value is None:
        return [False] * (len(args) - 2)
    tree = value.trees[0]
    if value.metadata or tree.root.counts is not None or tree.root.size > MAX_LEAF_BYTES:
        return execute(ctx, args)
    elements: list[bytes | bool] = []
    for field in args[2:]:
        found = tree.get(xxh3_64_digest(field) + field)
        elements.append(False if found is None else found)
    return elements


def _hgetall(ctx: CommandContext, args: list[bytes]) -> Reply:
    value = ctx.value(args[1], HASH)
    if value is None or value.metadata or ctx.protocol != 2:
        return execute(ctx, args)
    root = value.trees[0].root
    if root.counts is not None or root.size > MAX_LEAF_BYTES or 2 * len(root.keys) > MAX_DIRECT_ELEMENTS:
        return execute(ctx, args)
    elements: list[bytes | bool] = root.values * 2
    elements[::2] = [key[HASH_BYTES:] for key in root.keys]
    elements[1::2] = root.values
    return elements


DIRECT_READS: dict[bytes, Callable[[CommandContext, list[bytes]], Reply]] = {
    b"HMGET": _hmget,
    b"HGETALL": _hgetall,
}
