"""The checks that `comity doctor` runs against a live cluster."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping, Sequence

from comity.formats.keyspace_names import keyspace_of_group, label_of
from comity.node.groups.peers import LOST_STATE
from comity.node.runtime.alert_rules import KEYSPACE_UNAVAILABLE
from comity.node.status.quorum import REMEDY
from comity.observe.availability import describe_faults, parse_availability
from comity.ops import admin_http
from comity.ops.doctor.findings import FINE, PROBLEM, WARNING, Finding, check_result
from comity.ops.node_status import STATUS_TIMEOUT_S, NodeStatus, quorum_loss
from comity.ops.redis_connection import connect
from comity.version import __version__

MAX_CLOCK_SKEW_MS = 500
"""The clock skew between two nodes above which `comity doctor` warns."""
MAX_LOCAL_CLOCK_OFFSET_MS = 5_000
"""`comity doctor` warns if every node's clock differs from this machine's by more than this."""


def _has_lost_state(node: NodeStatus) -> bool:
    return node.status is not None and f"node {node.node} {LOST_STATE}" in node.status.get("health", "")


def check_nodes(seen: Sequence[NodeStatus]) -> Iterator[Finding]:
    """Check that every member is reachable and ready, and does not run with --insecure."""
    if lost := quorum_loss(seen):
        yield Finding(PROBLEM, "quorum", lost, REMEDY)
    for each in seen:
        if each.status is None and not each.redis:
            text = f"node {each.node} cannot be checked, because the cluster has no Redis address for it"
            yield Finding(WARNING, "nodes", text, f"comity member update {each.node} PEER REDIS")
        elif each.status is None:
            remedy = "start the node; if it exits again, read the last line of its log"
            yield Finding(PROBLEM, "nodes", f"node {each.node} is unreachable at {each.redis}", remedy)
        elif not each.status["ready"]:
            text = f"node {each.node} is not ready: {each.status['health']}"
            remedy = "start the nodes that are down, and see `comity logs`"
            if _has_lost_state(each):
                remedy = f"restart it on its original data directory, or run `comity rebuild {each.node}`"
            yield Finding(PROBLEM, "nodes", text, remedy)
        elif each.status["insecure"]:
            text = f"node {each.node} runs with --insecure, which does not require TLS or authentication"
            yield Finding(WARNING, "nodes", text, "create certificates and an admin user with `comity init`")
    if all(each.status and each.status["ready"] for each in seen):
        yield Finding(FINE, "nodes", f"all members are healthy: {', '.join(str(each.node) for each in seen)}")


def check_keyspaces(seen: Sequence[NodeStatus]) -> Iterator[Finding]:
    """Report the keyspaces that a responding node cannot read or write."""
    for each in seen:
        for fault in describe_faults(parse_availability(each.status)):
            remedy = "start or reconnect the nodes that are down, or send clients to another node"
            yield Finding(PROBLEM, "keyspaces", f"node {each.node} {fault}", remedy)


def check_disk_stalls(seen: Sequence[NodeStatus]) -> Iterator[Finding]:
    """Report the disk stalls that any node knows of. The stalled node itself may not respond."""
    stalls = {
        node: text for each in seen for node, text in (each.status or {}).get("disk_stalls", {}).items()
    }
    for node, text in sorted(stalls.items()):
        remedy = "check that disk; the node recovers by itself when the disk does"
        yield Finding(PROBLEM, "disk", f"the disk of node {node} is stalled: {text}", remedy)


def check_links(seen: Sequence[NodeStatus]) -> Iterator[Finding]:
    """Check that the responding nodes can reach each other, and that this machine can reach their admin
    ports.
    """
    answering = [(each, each.status) for each in seen if each.status is not None]
    found = []
    for each, status in answering:
        for other, _ in answering:
            if _has_lost_state(each) or _has_lost_state(other):
                continue  # The peers refuse this connection on purpose; `nodes` reports why.
            if other.node in each.addresses and status["links"].get(str(other.node)) is False:
                address = each.addresses[other.node]["peer"]
                text = f"node {each.node} cannot reach node {other.node} at {address}"
                remedy = "open that port in the firewall, or correct the address with `comity member update`"
                found.append(Finding(PROBLEM, "ports", text, remedy))
        if not each.admin or (admin_http.ask(each.admin, "/status") or {}).get("node") != each.node:
            text = f"the admin port of node {each.node} is unreachable from this machine"
            remedy = (
                "set a reachable --admin address; `comity member` and `comity rebuild` need the "
                "leader's admin port"
            )
            found.append(Finding(WARNING, "ports", text, remedy))
    yield from found or [Finding(FINE, "ports", "all responding nodes can reach each other")]


def check_versions(seen: Sequence[NodeStatus]) -> Iterator[Finding]:
    """Check that all nodes run the same version as this command."""
    running = {__version__: ["this command"]}
    for each in seen:
        if each.status is not None:
            running.setdefault(each.status["version"], []).append(f"node {each.node}")
    text = "; ".join(f"{version}: {', '.join(names)}" for version, names in running.items())
    yield check_result(len(running) > 1, WARNING, "versions", text, "finish the upgrade, one node at a time")


def check_encryption(seen: Sequence[NodeStatus]) -> Iterator[Finding]:
    """Check that if one node encrypts its data at rest, all do. Earlier releases do not report this."""
    reported = {each.node: each.status.get("encrypted") for each in seen if each.status is not None}
    encrypted = ", ".join(str(node) for node, is_encrypted in reported.items() if is_encrypted)
    if not encrypted:
        return
    unencrypted = [node for node, is_encrypted in reported.items() if is_encrypted is False]
    for node in unencrypted:
        text = f"node {node} does not encrypt its data at rest, but these nodes do: {encrypted}"
        remedy = "replace it with a node that starts with --encryption-key"
        yield Finding(WARNING, "encryption", text, remedy)
    if not unencrypted:
        yield Finding(FINE, "encryption", f"these nodes encrypt their data at rest: {encrypted}")


def check_clocks_and_alerts(seen: Sequence[NodeStatus]) -> Iterator[Finding]:
    """Check the clock of each node and the time by which each keyspace expires keys, and report active alerts
    and settings that have no effect.
    """
    ahead_ms: dict[int, tuple[float, float]] = {}
    alerts: dict[str, Finding] = {}
    logs_ahead_ms: dict[str, int] = {}
    for each in seen:
        if each.status is None:
            continue
        with connect(each.redis, STATUS_TIMEOUT_S) as client:
            client.ping()
            before_ms = 1000 * time.time()
            reply = json.loads(client.execute_command("COMITY.CLUSTER"))
            ahead_ms[each.node] = (reply["at_ms"] - 1000 * time.time(), reply["at_ms"] + 1 - before_ms)
        numbers = each.status.get("databases", {})
        logs_ahead_ms |= {
            with_database_numbers(name, numbers): ms for name, ms in reply.get("logs_ahead_ms", {}).items()
        }
        for alert in reply["alerts"]:
            if alert["name"].partition(" ")[0] == KEYSPACE_UNAVAILABLE.name:
                continue  # `check_keyspaces` reports it.
            remedy = reply["remedies"].get(alert["name"].partition(" ")[0], "see `comity alerts`")
            text = f"{with_database_numbers(alert['name'], numbers)}: {alert['text']}"
            alerts[alert["name"]] = Finding(PROBLEM, "alerts", text, remedy)
        for name, sentences in reply.get("ineffective_settings", {}).items():
            # This replaces the alert of the same name, and does not wait for it to fire.
            text, remedy = (
                f"keyspace {with_database_numbers(name, numbers)}: {'; '.join(sentences)}",
                reply["remedies"]["setting-ineffective"],
            )
            alerts[f"setting-ineffective keyspace {name}"] = Finding(WARNING, "settings", text, remedy)
    yield check_clock_skew(ahead_ms)
    if (off_ms := min(max(low, -high) for low, high in ahead_ms.values())) > MAX_LOCAL_CLOCK_OFFSET_MS:
        text = f"every node's clock differs from this machine's by {off_ms / 1000:,.0f} s or more"
        yield Finding(WARNING, "clocks", text, "correct the wrong clocks, then run `comity doctor` again")
    for name, log_ms in sorted(logs_ahead_ms.items()):
        text = f"the time of {name} is {log_ms // 1000:,} s ahead of the clocks, so its keys do not expire"
        yield Finding(PROBLEM, "clocks", text, "correct the clocks, then run `comity fix-clock`")
    if quorum_loss(seen):
        alerts["quorum"] = Finding(WARNING, "alerts", "most alerts cannot fire or resolve without a quorum")
    yield from alerts.values() or [Finding(FINE, "alerts", "none")]


def with_database_numbers(subject: str, numbers: Mapping[str, int]) -> str:
    """Add the database's number to a subject that ends with its keyspace, as in `:db1 (database 1)`."""
    keyspace = keyspace_of_group(subject.rpartition(" ")[2])
    label = label_of(keyspace, numbers[keyspace]) if keyspace in numbers else keyspace
    return subject if label == keyspace else f"{subject} ({label})"


def check_clock_skew(ahead_ms: Mapping[int, tuple[float, float]]) -> Finding:
    """Check the clock skew between nodes.

    `ahead_ms` has, by node ID, the lower and upper bound of that node's clock offset from this machine. A
    slow reply widens the range, so it is not mistaken for skew.
    """
    first = max(ahead_ms, key=lambda node: ahead_ms[node][0])
    last = min(ahead_ms, key=lambda node: ahead_ms[node][1])
    if (apart_ms := ahead_ms[first][0] - ahead_ms[last][1]) > MAX_CLOCK_SKEW_MS:
        text = f"the clock of node {first} is {apart_ms:.0f} ms ahead of that of node {last}"
        return Finding(
            WARNING,
            "clocks",
            text,
            "run chronyd or systemd-timesyncd; key expiration depends on these clocks",
        )
    ends = [end for both in ahead_ms.values() for end in both]
    return Finding(FINE, "clocks", f"node clocks agree within {max(ends) - min(ends):.0f} ms")
