"""Removes fronts from an etcd store's roster; see `comity.keyspaces.front_roster`."""

from collections.abc import Callable
from typing import Any

from comity.formats.keyspace_names import store_key
from comity.keyspaces.front_roster import UNATTENDED, is_front, roster_key
from comity.keyspaces.stores import fronts_key

USUAL_KEYSPACE = "etcd"


def forget_fronts(
    call: Callable[..., Any],
    is_gone: Callable[[str, str], bool],
    *,
    wants_none: bool = False,
    keyspace: str = USUAL_KEYSPACE,
) -> list[str]:
    """Forget the fronts for whose URL and name `is_gone` is true, and return their URLs. One that still runs
    registers again. With `wants_none`, the store may stay without a front until the next one starts.

    `call` executes a command as a client of redis-py that decodes replies does.
    """
    key = roster_key(keyspace).decode()
    roster: dict[str, str] = call("HGETALL", key)
    gone = sorted(url for url, name in roster.items() if is_front(url.encode()) and is_gone(url, name))
    for each in (key, fronts_key(keyspace).decode()) if gone else ():
        call("HDEL", each, *gone)
    if wants_none and call("REV.INFO", store_key(keyspace).decode())[0]:
        call("HSETEX", key, "FIELDS", "1", UNATTENDED.decode(), "")
    return gone
