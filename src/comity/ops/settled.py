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
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

from comity.formats.keyspace_names import keyspace_of_group
from comity.keyspaces.catalogue import ACTIVE, DEFAULT
from comity.keyspaces.progress import MISSING, cancellation_text, dismissal_command
from comity.observe.availability import parse_availability
from comity.ops.node_status import STATUS_TIMEOUT_S, NodeStatus
from comity.ops.redis_connection import connect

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


def narrowed_to(keyspace: str, statuses: Statuses) -> Statuses:
    """Return statuses that are settled once one keyspace is, whatever else the cluster is doing.

    They leave out the nodes that are unreachable, cut off from the leader or unable to write, and the cleanup
    after a migration, which may have to wait for another keyspace. Of the links, they keep those between the
    nodes that take part in a move of its replicas.
    """
    known = {node: status for node, status in statuses.items() if status is not None}
    leaders = [status for node, status in known.items() if _metadata(status).get("leader") == node]
    leader = max(leaders, key=lambda status: _metadata(status).get("term", 0), default={})
    cut_off = _unlinked_peers(leader)
    return {
        node: _narrowed(keyspace, node, status)
        for node, status in known.items()
        if status is leader or (node not in cut_off and status.get("disk", "ok") == "ok")
    }


def _narrowed(keyspace: str, node: int, status: Status) -> Status:
    here = parse_availability(status).get(keyspace)
    changes = {name: each | {"stage": ""} for name, each in _changes(status).items() if name == keyspace}
    moves = [{*move["from"], *move["to"]} for each in changes.values() for move in each["replicas"].values()]
    partners = {peer for nodes in moves if node in nodes for peer in nodes}
    return {
        "ready": here is None or here.is_operational,
        "health": f"it cannot serve {keyspace!r}: {here.reason}" if here else "",
        "links": {peer: is_up for peer, is_up in status.get("links", {}).items() if int(peer) in partners},
        "groups": {
            name: replica
            for name, replica in status.get("groups", {}).items()
            if name == DEFAULT or keyspace_of_group(name) == keyspace
        },
        "elsewhere": status.get("elsewhere", {}),
        "catalogue": {**_catalogue(status), "changes": changes},
    }


def is_moving_data(statuses: Statuses) -> bool:
    """Return whether keys or replicas are being moved. Only that can take long in a healthy cluster."""
    newest = _newest(statuses)
    linked = [
        node for node, status in statuses.items() if statuses.keys().isdisjoint(_unlinked_peers(status))
    ]
    return any(
        change["state"] not in (ACTIVE, MISSING)
        or any(move["begun"] and _can_finish(move, newest, linked) for move in change["replicas"].values())
        for change in _changes(newest).values()
    )


def cancellations(statuses: Statuses) -> dict[str, str]:
    """Describe the cancellation of each keyspace whose last change was cancelled. Such a cluster is settled,
    but not as requested.
    """
    return {
        name: cancellation_text(name, each)
        for name, each in _catalogue(_newest(statuses)).get("cancelled", {}).items()
    }


def dismissal(name: str, statuses: Statuses) -> str:
    """Return the command that clears one of the `cancellations`, and leaves the keyspace as it is."""
    return dismissal_command(name, _catalogue(_newest(statuses))["cancelled"][name])


def _node_reasons(known: Mapping[int, Status]) -> Iterator[str]:
    for node, status in known.items():
        if not status.get("ready"):
            yield f"node {node} is not ready: {status.get('health', 'no reason given')}"
        for peer in _unlinked_peers(status):
            if peer in known:
                yield f"node {node} has no link to node {peer}"


def _unlinked_peers(status: Status | None) -> list[int]:
    return [int(peer) for peer, is_up in (status or {}).get("links", {}).items() if not is_up]


def _catalogue_reasons(known: Mapping[int, Status]) -> Iterator[str]:
    versions = {node: _version(status) for node, status in known.items() if "catalogue" in status}
    for node, version in versions.items():
        if version < (newest := max(versions.values())):
            yield f"node {node} has catalogue version {version} of {newest}"
    if any(_catalogue(status).get("placing") for status in known.values()):
        yield "the leader is checking where replicas belong"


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
    are_all_up = _members(newest).issubset(nodes)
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
        elif stage and are_all_up:
            yield f"keyspace {name!r} is clearing its earlier shards"
        for group, move in change["replicas"].items():
            if _can_finish(move, newest, nodes):
                yield f"replicas of {group!r} are moving from {_list(move['from'])} to {_list(move['to'])}"


def _can_finish(move: Mapping[str, Any], status: Status, nodes: Collection[int]) -> bool:
    """Return whether a move of replicas needs no member other than `nodes`."""
    return all(node in nodes for node in (*move["to"], *_members(status).intersection(move["from"])))


def refused_keyspaces(statuses: Statuses) -> dict[str, str]:
    """Return why each missing keyspace of a node's configuration cannot be created. Only the leader knows."""
    return {
        name: each["error"]
        for status in statuses.values()
        for name, each in _catalogue(status).get("settings", {}).items()
        if each["state"] == MISSING and each["error"] and not each["error"].startswith(PASSING_ERRORS)
    }


def _newest(statuses: Statuses) -> Status:
    """Return the status with the newest catalogue, or an empty one. Prefer a node that lists cancellations,
    which those before release 0.4.0 do not.
    """
    known = filter(None, statuses.values())
    return max(known, key=lambda status: (_version(status), "cancelled" in _catalogue(status)), default={})


def _catalogue(status: Status | None) -> Status:
    found: Status = (status or {}).get("catalogue", {})
    return found


def _version(status: Status) -> int:
    return int(_catalogue(status).get("version", 0))


def _changes(status: Status) -> dict[str, Any]:
    return dict(_catalogue(status).get("changes", {}))


def _metadata(status: Status) -> Status:
    """Return the status of the node's replica of the metadata group."""
    found: Status = status.get("groups", {}).get(DEFAULT, {})
    return found


def _members(status: Status) -> set[int]:
    return {node for nodes in _metadata(status).get("members", {}).values() for node in nodes}


def _list(nodes: list[int]) -> str:
    return f"node{'s' if len(nodes) > 1 else ''} {', '.join(map(str, nodes))}"


def statuses_of(seen: Iterable[NodeStatus], keyspace: str = "") -> Statuses:
    """Convert the result of `query_members`, with the help of `with_changes`."""

    def completed(each: NodeStatus) -> Status | None:
        if each.status is None or _lists_changes(each.status):
            return each.status
        with connect(each.redis, STATUS_TIMEOUT_S) as client:
            return with_changes(each.status, client.execute_command, keyspace)

    return {each.node: completed(each) for each in seen}


def _lists_changes(status: Status) -> bool:
    return "catalogue" not in status or "changes" in status["catalogue"]


def with_changes(status: Status, execute: Callable[..., Any], keyspace: str = "") -> Status:
    """Return a status that lists the unfinished changes, which nodes before release 0.4.0 leave out.

    `execute` sends a command to the same node, and is called only for such a node. If that fails, the node
    counts as not ready. With a `keyspace`, no other one is queried.
    """
    import redis

    if _lists_changes(status):
        return status
    changes = {}
    try:
        for row in execute("KEYSPACE", "LIST"):
            name, _, _, state = (word.decode() if isinstance(word, bytes) else word for word in row)
            if keyspace not in ("", name):
                continue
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
        shard["name"]: {"from": shard["nodes"], "to": sorted({*shard["nodes"], *shard["to"]}), "begun": False}
        for shard in info.get("shards", ())
        if shard.get("to")
    }
    view = info.get("view")
    if view and (view["joining"] or view["outgoing"] or set(view["nodes"]) != set(info["nodes"])):
        replicas[info["name"]] = {
            "from": view["outgoing"] or view["nodes"],
            "to": info["nodes"],
            "begun": bool(view["joining"] or view["outgoing"]),
        }
    return {"state": ACTIVE, "stage": info.get("move", {}).get("stage", ""), "replicas": replicas}
