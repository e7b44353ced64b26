"""Queries a running cluster for the status of its keyspaces, and waits for keyspace changes.

The leader of the metadata group is queried first, because it knows the progress of migrations.
"""

import json
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from comity.keyspaces.catalogue import ACTIVE
from comity.observe.group_status import GroupStatus
from comity.observe.tolerant import decode
from comity.ops.errors import CommandError
from comity.ops.node_choice import standing_of
from comity.ops.node_status import NodeStatus, NoNodeReachableError, query_members
from comity.ops.redis_connection import connect
from comity.ops.settled import (
    Known,
    cancellations,
    is_moving_data,
    narrowed_to,
    statuses_of,
    unsettled_reasons,
)

POLL_S = 0.2
PATIENCE_S = 10.0
"""How long a wait for one change continues while no data moves, as for an election or a lagging node."""


@dataclass(frozen=True, slots=True)
class KeyspaceStatus:
    """A keyspace's status according to one node. `level` is its consistency level, and `state` is empty if
    the keyspace does not exist.
    """

    name: str
    replication: str
    level: str
    state: str
    info: dict[str, Any]
    """The reply to KEYSPACE INFO. For a missing keyspace, it has only the error message, under `trouble`."""

    @property
    def shards(self) -> list[dict[str, Any]]:
        """The status of each shard. An unsharded keyspace has one entry, and one that is being created has
        none.
        """
        info = self.info
        if "number" not in info or self.state == "creating":
            return []
        if "shards" in info:
            return list(info["shards"])
        here = decode(info["here"], GroupStatus)
        one = {
            "name": info["name"],
            "number": info["number"],
            "start": "",
            "nodes": info["view"]["nodes"] if "view" in info else here.membership.voters,
            "leader": here.leader or 0,
        }
        return [one | {key: info[key] for key in ("keys", "keys_exact")}]

    @property
    def shard_count(self) -> int:
        """The number of shards, or the planned number if the keyspace is being created."""
        return len(self.shards) or int(self.migration.get("shards", 1))

    @property
    def migration(self) -> dict[str, Any]:
        """The status of the running migration, or an empty dictionary."""
        found: dict[str, Any] = self.info.get("move", {})
        return found


def query_keyspaces(address: str, name: str = "") -> list[KeyspaceStatus]:
    """Query one node for the status of all keyspaces, or of the named one.

    Raise `redis.RedisError` or `OSError` if the query fails.
    """
    import redis

    client = connect(address)
    try:
        rows = [row for row in client.execute_command("KEYSPACE", "LIST") if name in ("", row[0])]
        names = [row[0] for row in rows] or [name]
        pipeline = client.pipeline(transaction=False)
        for each in names:
            pipeline.execute_command("KEYSPACE", "INFO", each)
        answers = pipeline.execute(raise_on_error=False)
    finally:
        client.close()
    if not rows:
        rows = [[name, "", "", ""]]
        answers = [json.dumps({"trouble": str(found)}) for found in answers]
    infos: list[dict[str, Any]] = [
        {} if isinstance(found, redis.RedisError) else json.loads(found) for found in answers
    ]
    return [
        KeyspaceStatus(name, replication, level, state, info)
        for (name, replication, level, state), info in zip(rows, infos, strict=True)
    ]


def addresses(url: str) -> dict[int, str]:
    """Return the Redis addresses of the responding nodes by node ID. Those that serve come first, and
    among them the metadata group's leader.

    Raise `ValueError` if the URL is invalid, and `NoNodeReachableError` if no node responds.
    """
    return _leader_first(query_members(url))


def _leader_first(members: Sequence[NodeStatus]) -> dict[int, str]:
    standings = {each.node: standing_of(each.status) for each in members if each.status is not None}
    seen = [each for each in members if each.node in standings]
    leaders = {each.group("default").leader for each in seen}
    seen.sort(key=lambda each: (standings[each.node], each.node not in leaders))
    return {each.node: each.redis for each in seen}


def keyspace_statuses(url: str, name: str = "") -> list[KeyspaceStatus]:
    """Return the status of all keyspaces, or of the named one, with their shards.

    Raise `CommandError` if the URL is invalid or no node responds.
    """
    import redis

    try:
        nodes = addresses(url)
        first = next(iter(nodes.values()))
        known = query_keyspaces(first, name)
        missing = {
            node
            for each in known
            for shard in each.shards
            if shard["keys"] is None
            for node in shard["nodes"]
            if node in nodes
        }
        others = []
        for node in sorted(missing):
            with suppress(redis.RedisError, OSError):  # Another replica may know the number of keys.
                others += query_keyspaces(nodes[node], name)
    except ValueError as error:
        raise CommandError(str(error), 2) from None
    except (NoNodeReachableError, redis.RedisError, OSError) as error:
        raise CommandError(str(error), 1) from None
    return [replace(each, info=merge_shard_info(each, others)) for each in known]


def query_cancellations(url: str) -> dict[str, str]:
    """Return the `cancellations` that a cluster records. Raise `CommandError` if no node responds."""
    try:
        return cancellations({each.node: each.status for each in query_members(url)})
    except (ValueError, NoNodeReachableError) as error:
        raise CommandError(str(error), 1) from None


def merge_shard_info(known: KeyspaceStatus, others: Sequence[KeyspaceStatus]) -> dict[str, Any]:
    """Return the info of `known`, with each shard entry that lacks a key count replaced by an entry from
    `others` that has one.
    """
    held = {shard["number"]: shard for each in others for shard in each.shards if shard["keys"] is not None}
    shards = [held.get(shard["number"], shard) if shard["keys"] is None else shard for shard in known.shards]
    return known.info | {"shards": shards} if shards else known.info


def poll_change(url: str, name: str, *, gone: bool = False) -> Iterator[tuple[KeyspaceStatus, list[str]]]:
    """Yield a keyspace's status and the reasons why it is not settled, until it is. `gone` means that the
    change drops it.

    The wait has no limit while data moves. What remains after that gets `PATIENCE_S`, so the last reasons
    need not be empty. Raise `CommandError` if the change was cancelled, or its outcome stays unknown.
    """
    moved_s = time.monotonic()
    while True:
        found, statuses, error = _query_status(url, name)
        is_dropped = gone and found is not None and not found.state
        if cancellation := cancellations(statuses).get(name):
            raise CommandError(cancellation, 1)
        if is_moving_data(statuses) or (found is not None and found.state not in ("", ACTIVE)):
            moved_s = time.monotonic()
        is_late = time.monotonic() - moved_s > PATIENCE_S
        if found is not None:
            yield found, (reasons := unsettled_reasons(statuses))
            if (found.state == ACTIVE or is_dropped) and (is_late or not reasons):
                break
        if is_late:
            raise CommandError(
                f"{error}; the change may still be in progress, check `comity keyspace list`", 1
            )
        time.sleep(POLL_S)


def _query_status(url: str, name: str) -> tuple[KeyspaceStatus | None, Known, str]:
    """Return the keyspace's status or None, what the nodes report about it, and any error message."""
    import redis

    try:
        seen = query_members(url)
        found = query_keyspaces(next(iter(_leader_first(seen).values())), name)[0]
    except (NoNodeReachableError, redis.RedisError, OSError) as error:
        return None, {}, str(error)
    return found, narrowed_to(name, statuses_of(seen)), found.info.get("trouble", "")


def format_progress(move: Mapping[str, Any]) -> str:
    """Format the progress of a migration as one line."""
    if not move:
        return ""
    shards = move["shards"]
    where = f" to {move['to']}" if move["to"] != "nothing" else ""
    several = f" in {shards} shards" if shards > 1 else ""
    copied = f", {move['brought']:,} keys copied" if move["brought"] else ""
    reason = "; ".join(filter(None, (move.get("reason", ""), move["trouble"].strip())))
    return f"{move['stage']}{where}{several}{copied}" + (f" ({reason})" if reason else "")


def is_interactive() -> bool:
    """Return whether standard error is a terminal."""
    return sys.stderr.isatty()
