"""What a user may learn about keys from replies that describe the cluster or other clients.

Permission to run such a command is not permission to read data: a monitoring account has `+slowlog` and no
key patterns. In every function, the permissions None stand for no access to any key.
"""

import re
from typing import Any

from comity.placement import RANGE, Shards
from comity.security.names import SUBCOMMANDS
from comity.security.rights import Permissions

HIDDEN = "(hidden)"
_QUOTED_BYTES = re.compile(r"""\bb(['"])(?:\\.|(?!\1).)*\1?""")
"""The `repr` of bytes, which is how errors and events quote a key. Truncation may have cut off its end."""
_QUOTED_TEXT = re.compile(r"'.*'", re.DOTALL)
"""How an error reply quotes a key. Quotes in the key are not escaped, so this extends to the last one."""
_REASON_FIELDS, _CANCELLATION_EVENT = ("trouble", "cancelled"), "move given up"
"""Where diagnostics repeat the error reply for which a migration was cancelled."""
_NOTIFICATION_CHANNEL = re.compile(rb"__keyspace@([0-9]{1,10})__:(.*)", re.DOTALL)


def reads_all_keys(rights: Permissions | None) -> bool:
    """Return whether a user may read every key of every database."""
    return rights is not None and rights.reads_all_keys


def reads_command(rights: Permissions | None, words: list[bytes]) -> bool:
    """Return whether a user may see the arguments of another client's command."""
    if rights is None or not rights.reads_all_keys:
        return False
    prefixes = rights.unreadable_prefixes
    return not (prefixes and any(word.startswith(prefixes) for word in words))


def may_see_key(rights: Permissions | None, key: bytes, database: int) -> bool:
    """Return whether a key is within a user's key patterns and databases."""
    return rights is not None and rights.allows_key(key, database)


def may_count_keys(rights: Permissions | None, database: int) -> bool:
    """Return whether a user may learn the number of keys in a database, which needs no key pattern."""
    return rights is not None and rights.allows_database(database)


def may_see_channel(rights: Permissions | None, channel: bytes) -> bool:
    """Return whether a user may learn a channel's name, which may contain that of a key."""
    if rights is None or not rights.allows_channel(channel, as_written=False):
        return False
    found = _NOTIFICATION_CHANNEL.fullmatch(channel)
    return found is None or rights.allows_key(found[2], int(found[1]))


def visible_command(rights: Permissions | None, words: list[bytes]) -> list[bytes]:
    """Return another client's command as a user may see it. Any argument can be data, even without a key, and
    so can an unknown subcommand.
    """
    if reads_command(rights, words) or len(words) < 2:
        return words
    name, second = (word.decode("latin-1").lower() for word in words[:2])
    kept = 2 if f"{name}|{second}" in SUBCOMMANDS.get(name, ()) else 1
    return [*words[:kept], HIDDEN.encode()] if words[kept:] else words


def visible_diagnostics(rights: Permissions | None, document: Any) -> Any:
    """Return a text or a JSON-compatible value, without the keys that its messages quote unless the user may
    read all keys.
    """
    return document if reads_all_keys(rights) else _without_quoted_keys(document)


def visible_reason(rights: Permissions | None, reason: str) -> str:
    """Return why a migration was cancelled, without the key that it names unless the user may read all."""
    return reason if reads_all_keys(rights) else str(_without_quoted_keys(reason, is_reason=True))


def _without_quoted_keys(value: Any, is_reason: bool = False) -> Any:
    if isinstance(value, str):
        text = _QUOTED_BYTES.sub(HIDDEN, value)
        return _QUOTED_TEXT.sub(HIDDEN, text) if is_reason else text
    if isinstance(value, dict):
        is_reason = is_reason or _CANCELLATION_EVENT in value.values()
        return {
            name: _without_quoted_keys(each, is_reason or name in _REASON_FIELDS)
            for name, each in value.items()
        }
    if isinstance(value, list | tuple):
        is_reason = is_reason or _CANCELLATION_EVENT in value
        return [_without_quoted_keys(each, is_reason) for each in value]
    return value


def visible_shards(rights: Permissions | None, shards: Shards, database: int) -> Shards | None:
    """Return a shard map that names no foreign key, and routes each of the user's keys as `shards` does.

    A range shard begins at a key. A foreign one moves up to the next prefix among the user's patterns, and a
    shard that is then empty is left out. Return None if there is no such map, because a foreign boundary lies
    among the matches of one pattern, as `user:7:secret` does for `user:*:public`.
    """
    if shards.partition != RANGE or reads_all_keys(rights):
        return shards
    prefixes = rights.key_prefixes(database) if rights is not None else []
    group_by_start = {b"": shards.groups[0]}
    for start, group in zip(shards.starts[1:], shards.groups[1:], strict=True):
        if may_see_key(rights, start, database):
            group_by_start[start] = group
        elif any(has_wildcards and start.startswith(prefix) for prefix, has_wildcards in prefixes):
            return None
        elif later := [prefix for prefix, _ in prefixes if prefix > start]:
            group_by_start[min(later)] = group
    return Shards(RANGE, tuple(group_by_start), tuple(group_by_start.values()))
