"""Decides whether a cluster has finished what it was asked to do, and waits until it has.

A reply of OK means that a change is recorded. The cluster is *settled* once all of these hold:

1. Each node is ready, and linked to the others.
2. The nodes agree on the members, and on each group's leader and term.
3. They have the same catalogue version.
4. No keyspace is being created, moved or dropped, and no replica is joining or leaving.

`unsettled_reasons` is a pure function of the nodes' statuses, so it also serves clusters that run in memory.
It tolerates missing keys, because the nodes may run earlier releases.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

from comity.formats.keyspace_names import keyspace_of_group
from comity.keyspaces.catalogue import ACTIVE, DEFAULT
from comity.keyspaces.progress import MISSING

Status = Mapping[str, Any]
"""A node's reply to /status or COMITY.STATUS."""
Statuses = Mapping[int, Status | None]
"""The status of each node by ID, or None for a node that did not respond."""

POLL_S = 0.05
PASSING_ERRORS = ("TRYAGAIN", "CLUSTERDOWN", "INDETERMINATE")
"""The errors after which the leader's next attempt to create a configured keyspace may succeed."""


class NotSettledError(TimeoutError):
    """The cluster did not settle in time. `reasons` says what it was still doing."""

    def __init__(self, timeout_s: float, reasons: list[str]) -> None:
        super().__init__(f"not settled within {timeout_s:g} s: {'; '.join(reasons)}")
        self.reasons = reasons


def unsettled_reasons(statuses: Statuses) -> list[str]:
    """Return what the cluster is still doing, such as "node 3 has catalogue version 7 of 8".

    A member that is left out of `statuses` is taken to be down on purpose. It must not lead a group, but work
    that has to wait for it does not count.
    """
    if not statuses:
        return ["no node is running"]
    known = {node: status for node, status in sorted(statuses.items()) if status is not None}
    return [
        *(f"node {node} is unreachable" for node in sorted(statuses.keys() - known.keys())),
        *_node_reasons(known),
        *_catalogue_reasons(known),
        *_group_reasons(known, statuses.keys()),
        *_change_reasons(known, statuses.keys()),
    ]


def wait_until_settled(fetch: Callable[[], Statuses], timeout_s: float) -> Statuses:
    """Call `fetch` until its statuses show a settled cluster, and return them. Raise `NotSettledError`, a
    `TimeoutError`, with the last reasons.
    """
    deadline_s = time.monotonic() + timeout_s
    while reasons := unsettled_reasons(statuses := fetch()):
        if time.monotonic() >= deadline_s:
            raise NotSettledError(timeout_s, reasons)
        time.sleep(POLL_S)
    return statuses


def _node_reasons(known: Mapping[int, Status]) -> Iterator[str]:
    for node, status in known.items():
        if not status.get("ready"):
            yield f"node {node} is not ready: {status.get('health', 'no reason given')}"
        for peer, is_up in status.get("links", {}).items():
            if not is_up and int(peer) in known:
                yield f"node {node} has no link to node {peer}"


def _catalogue_reasons(known: Mapping[int, Status]) -> Iterator[str]:
    versions = {node: _version(status) for node, status in known.items() if "catalogue" in status}
    for node, version in versions.items():
        if version < (newest := max(versions.values())):
            yield f"node {node} has catalogue version {version} of {newest}"


def _group_reasons(known: Mapping[int, Status], nodes: Collection[int]) -> Iterator[str]:
    groups: dict[str, dict[int, Status]] = {}
    for node, status in known.items():
        for name, replica in status.get("groups", {}).items():
            if name not in status.get("elsewhere", ()):  # A former replica hears nothing from its group.
                groups.setdefault(name, {})[node] = replica
    for name, replicas in sorted(groups.items()):
        if reason := _disagreement(list(replicas.values()), nodes):
            owner = keyspace_of_group(name)
            yield f"keyspace {name!r} {reason}" if name == owner else f"shard {name!r} {reason}"


def _disagreement(replicas: list[Status], nodes: Collection[int]) -> str:
    """Return why the replicas of one group are not at rest, or ""."""
    first = replicas[0]
    for key in ("leader", "term", "members"):
        values = [replica[key] for replica in replicas if key in replica]
        if any(value != values[0] for value in values):
            return f"has replicas that disagree on its {key}"
    if (leader := first.get("leader")) and leader not in nodes:
        return f"is still led by node {leader}"
    if any(replica.get("transferee") for replica in replicas):
        return "is changing its leader"
    # In a leaderless group, `outgoing` is the catalogue's, which `_change_reasons` judges.
    return "is changing its members" if leader and first.get("members", {}).get("outgoing") else ""


def _change_reasons(known: Mapping[int, Status], nodes: Collection[int]) -> Iterator[str]:
    newest = _newest(known)
    down = _members(newest).difference(nodes)
    # A configured keyspace is missing from the point of view of each node that declares it.
    changes = {
        name: change
        for status in known.values()
        for name, change in _changes(status).items()
        if change["state"] == MISSING
    } | _changes(newest)
    refused = refused_keyspaces(known)
    for name, change in sorted(changes.items()):
        state, stage = change["state"], change["stage"]
        if state == MISSING:
            if name not in refused:
                yield f"keyspace {name!r} is not created yet"
        elif state != ACTIVE:
            yield f"keyspace {name!r} is {state}"
        elif stage and not down:
            yield f"keyspace {name!r} is clearing its earlier shards"
        for group, move in change["replicas"].items():
            if down.isdisjoint(move["from"]) and all(node in nodes for node in move["to"]):
                yield f"replicas of {group!r} are moving from {_list(move['from'])} to {_list(move['to'])}"


def refused_keyspaces(statuses: Statuses) -> dict[str, str]:
    """Return why each configured keyspace cannot be created as declared. Only the leader may know."""
    return {
        name: each["error"]
        for status in statuses.values()
        for name, each in (status or {}).get("catalogue", {}).get("settings", {}).items()
        if each["error"] and not each["error"].startswith(PASSING_ERRORS)
    }


def _newest(statuses: Statuses) -> Status:
    """Return the status with the newest catalogue, or an empty one."""
    return max(filter(None, statuses.values()), key=_version, default={})


def _version(status: Status) -> int:
    return int(status.get("catalogue", {}).get("version", 0))


def _changes(status: Status) -> dict[str, Any]:
    return dict(status.get("catalogue", {}).get("changes", {}))


def _members(status: Status) -> set[int]:
    members = status.get("groups", {}).get(DEFAULT, {}).get("members", {})
    return {node for nodes in members.values() for node in nodes}


def _list(nodes: list[int]) -> str:
    return f"node{'s' * (len(nodes) > 1)} {', '.join(map(str, nodes))}"


def with_changes(status: Status, execute: Callable[..., Any]) -> Status:
    """Return a status that lists the unfinished changes, which nodes before release 0.4.0 leave out.

    `execute` sends a command to the same node, and is called only for such a node. If that fails, the node
    counts as not ready.
    """
    import redis

    if "catalogue" not in status or "changes" in status["catalogue"]:
        return status
    changes = {}
    try:
        for row in execute("KEYSPACE", "LIST"):
            name, _, _, state = (word.decode() if isinstance(word, bytes) else word for word in row)
            if state in (ACTIVE, "signed"):
                change = _change_in(json.loads(execute("KEYSPACE", "INFO", name)))
            else:
                change = {"state": state, "stage": "", "replicas": {}}
            changes[name] = change
    except (redis.RedisError, OSError) as error:
        return {**status, "ready": False, "health": f"it cannot list its keyspaces: {error}"}
    return {**status, "catalogue": {**status["catalogue"], "changes": changes}}


def _change_in(info: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the KEYSPACE INFO of an active keyspace to an entry of `unfinished_changes`."""
    replicas = {
        shard["name"]: {"from": shard["nodes"], "to": sorted({*shard["nodes"], *shard["to"]})}
        for shard in info.get("shards", ())
        if shard.get("to")
    }
    view = info.get("view")
    if view and (view["joining"] or view["outgoing"] or set(view["nodes"]) != set(info["nodes"])):
        replicas[info["name"]] = {"from": view["outgoing"] or view["nodes"], "to": info["nodes"]}
    return {"state": ACTIVE, "stage": info.get("move", {}).get("stage", ""), "replicas": replicas}
