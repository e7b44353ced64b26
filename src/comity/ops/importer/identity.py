"""Recognizes an import whose source and destination are the same data, which it would truncate.

Addresses do not tell: a server has many, a cluster has many nodes, and a proxy hides both. So the import
writes a marker key to the destination, and looks for it in the source. The servers' IDs decide only where
that is not possible.
"""

import re
import secrets
import time
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any

from comity.observe.status import decode_status
from comity.ops.importer.comity_source import DATABASE_PREFIX
from comity.ops.transfer.connection import is_error
from comity.ops.transfer.servers import SourceServers
from comity.ops.transfer.target import Target
from comity.store.state.probe_keys import make_probe_key

Call = Callable[..., Any]
"""Sends a command, and returns its reply, which may be an error."""
MARKER_TTL_MS = b"60000"
"""The marker expires by itself if the import is killed before it deletes it."""
MARKER_DELAY_S = 0.1
"""The time that the marker has to reach a source that may be a replica."""
SUSPECT_DELAY_S = 2.0
"""The same, if the source is a node of comity that seems to belong to the destination."""
ID_FIELDS = re.compile(rb"^(?:run_id|master_replid):(?!0+\s)(\w+)", re.MULTILINE)


def first_selected_database(target: Target) -> int:
    """Return the lowest number of a source's database that is selected."""
    return next(number for number in count() if target.database_for(number) is not None)


def selected_prefix(match: bytes) -> bytes:
    """Return what all keys that match a pattern begin with. A user may be limited to such keys."""
    return re.split(rb"[*?\[\\]", match)[0]


def require_other_data(servers: SourceServers, target: Target) -> None:
    """Raise `ValueError` unless the source's selected data is known to be other than the destination's.

    Another database of the same server is other data. A dry run may not write, so it is not checked.
    """
    if target.dry_run:
        return
    database = first_selected_database(target)
    destination = partial(target.call, database)
    role = servers.connection(servers.masters[0]).info(b"replication").get("role")
    delay_s = 0 if role == "master" and not servers.is_comity else MARKER_DELAY_S
    number, limits = target.database_for(database), target.limits
    # The marker would create a missing database, which is to get the mode and shards of the source's.
    is_missing = number and limits.is_comity and not limits.has_keyspace(DATABASE_PREFIX + b"%d" % number)
    by_ids = _has_same_ids(servers, destination) if number == database else False
    # Two clusters of comity can have equal IDs, so only the marker decides. It may reach a node late.
    delay_s = SUSPECT_DELAY_S if by_ids and servers.is_comity else delay_s
    is_same = None
    if not (is_missing and servers.is_comity):
        is_same = _shows_marker(servers, database, destination, target.match, delay_s)
    # A lagging replica may lack the marker, so the IDs decide if the destination could be its master.
    if is_same is None or (not is_same and role == "slave" and servers.is_comity == limits.is_comity):
        is_same = by_ids
    if is_same:
        raise ValueError("the source and the destination are the same data; name the destination with --url")
    if is_same is None:
        other = "SET of any key on the destination and GET on the source"
        raise ValueError(
            "cannot tell whether the source and the destination are the same data; permit INFO on both, "
            f"or {'import from the master' if role == 'slave' else other}"
        )


def _shows_marker(
    servers: SourceServers, database: int, destination: Call, match: bytes, delay_s: float
) -> bool | None:
    """Return whether a key that is written to the destination appears in the source, or None if unknown."""
    stem = b"comity-import-" + secrets.token_hex(8).encode()
    for prefix in dict.fromkeys((b"", selected_prefix(match))):
        key = make_probe_key(prefix + stem)
        if is_error(destination(b"SET", key, stem, b"PX", MARKER_TTL_MS)):
            continue
        try:
            deadline = time.monotonic() + delay_s
            read = partial(servers.call, servers.owner(key), database, (b"GET", key))
            while (found := read()) is None and time.monotonic() < deadline:
                time.sleep(MARKER_DELAY_S)
        finally:
            destination(b"DEL", key)
        if not is_error(found):
            return bool(found == stem)
    return None


def _has_same_ids(servers: SourceServers, destination: Call) -> bool | None:
    """Return whether the destination has an ID of one of the source's masters, or None if unknown."""
    sources = [_ids(servers.connection(master).call) for master in servers.masters]
    ids = _ids(destination)
    return any(ids & each for each in sources) if ids and all(sources) else None


def _ids(call: Call) -> set[object]:
    """Return values that a server shares only with the servers that have the same data."""
    if isinstance(reply := call(b"COMITY.STATUS"), bytes):  # The run ID of comity is not random.
        status = decode_status(reply)
        return {(status.cluster, node.peer) for node in status.addresses.values()}
    sections = [call(b"INFO", section) for section in (b"server", b"replication")]
    text = b"\n".join(section for section in sections if isinstance(section, bytes))
    return set() if b"comity_version" in text else set(ID_FIELDS.findall(text))
