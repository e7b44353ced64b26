"""Discovers the members of a cluster through any node's Redis port, and fetches each member's status."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from comity.formats.keyspace_names import keyspace_of_group
from comity.keyspaces.shut_out import reported_quorum_loss
from comity.observe.cluster_view import decode_cluster
from comity.observe.group_status import GroupStatus
from comity.observe.status import Addresses, Status, decode_status
from comity.ops.old_servers import require_supported
from comity.ops.redis_connection import connect, explain_error, resolve_url, unreachable_message
from comity.parsing.addresses import WILDCARD_HOSTS

if TYPE_CHECKING:
    from comity.node.status.survey import Report

STATUS_TIMEOUT_S = 2.0
MAX_CONCURRENT_QUERIES = 16
RELAY_WAIT_S = 0.5
"""The time that the nodes get to fetch the status of a peer that has not answered this machine."""


class NoNodeReachableError(RuntimeError):
    """No node responded at any of the given addresses."""


@dataclass(frozen=True)
class NodeStatus:
    """The result of querying one member for its status."""

    node: int
    """The node ID."""
    redis: str
    """The node's Redis address, or "" if the cluster has none for it."""
    reply: dict[str, Any] | None
    """The reply to COMITY.STATUS as it came, or None if the node did not respond."""
    error: str = ""
    """Why there is no reply."""

    @cached_property
    def status(self) -> Status | None:
        """The decoded reply."""
        return None if self.reply is None else decode_status(self.reply)

    @property
    def is_ready(self) -> bool:
        """Whether the node has responded, and is ready."""
        return self.status is not None and self.status.ready

    def is_linked_to(self, peer: int) -> bool:
        """Return whether the node has responded, and its connection to a peer is up."""
        return self.status is not None and self.status.links.get(peer, False)

    def group(self, name: str) -> GroupStatus:
        """Return one of the `keyspaces`, or a status without fields if the node reports no such group."""
        return self.keyspaces.get(name, GroupStatus())

    @property
    def needs_join_token(self) -> bool:
        """Whether the cluster admits a new node only with a join token, as it does once it has users."""
        return bool(self.status and self.status.needs_join_token)

    @property
    def gateways(self) -> set[int]:
        """The members that the cluster has recorded as gateways."""
        return set(self.status.gateways) if self.status else set()

    @cached_property
    def keyspaces(self) -> dict[str, GroupStatus]:
        """The node's status for each keyspace, by name, including keyspaces of which it holds no replica."""
        return {} if self.status is None else self.status.elsewhere | self.status.groups

    @property
    def is_disposable(self) -> bool:
        """Whether the node runs with `--backend`. No other can have `default` in a backend."""
        groups = self.keyspaces.items()
        return any(keyspace_of_group(name) == "default" and it.protocol == "engine" for name, it in groups)

    @property
    def addresses(self) -> dict[int, Addresses]:
        """The addresses of all members according to this node, by node ID."""
        return {} if self.status is None else self.status.addresses

    @property
    def admin(self) -> str:
        """The address at which to reach the node's admin port, or "" if it has none or did not respond."""
        admin = self.addresses.get(self.node, Addresses()).admin or ""
        host, colon, port = admin.rpartition(":")
        if colon and host.strip("[]") in WILDCARD_HOSTS:  # It also listens where Redis clients go.
            host = self.redis.rpartition(":")[0]
        return host + colon + port


def query_members(
    url: str, open_client: Callable[[str, float], Any] | None = None, *, any_release: bool = False
) -> list[NodeStatus]:
    """Query every member, starting from the nodes in the URL, and return the results in node ID order.

    `open_client` replaces `connect`. Raise `ValueError` if the URL is invalid, and `NoNodeReachableError` if
    no node responds. Raise as `require_supported` does, unless the caller can handle `any_release`.
    """
    return query_addresses(resolve_url(url), open_client, any_release=any_release)


def query_addresses(
    addresses: list[str], open_client: Callable[[str, float], Any] | None = None, *, any_release: bool = False
) -> list[NodeStatus]:
    """Like `query_members`, but start from Redis addresses. The login is that of the URL resolved last."""
    query = partial(_status, open_client or connect)

    def query_listed(status: Status) -> dict[int, str]:
        """Query the members that a node lists, and return their Redis addresses."""
        listed = {node: found.redis for node, found in status.addresses.items()}
        unqueried = [redis for redis in listed.values() if redis and redis not in replies]
        replies.update(zip(unqueried, pool.map(query, unqueried), strict=True))
        return listed

    with ThreadPoolExecutor(MAX_CONCURRENT_QUERIES) as pool:
        replies = dict(zip(addresses, pool.map(query, addresses), strict=True))
        answers = [
            found.status for found in replies.values() if isinstance(found, NodeStatus) and found.status
        ]
        if not answers:
            causes = [f"{address}: {error}" for address, error in replies.items()]
            raise NoNodeReachableError(unreachable_message(addresses, *causes))
        # A node without a catalogue, such as one that has lost its disk, knows only its configured members.
        first = max(answers, key=_authority)
        members = query_listed(first) or {first.node: ""}
        if not first.ready:
            # Its list may be outdated. It stays in the result, even if it is no longer a member.
            found = [each.status for each in _match_replies(members, replies) if each.status is not None]
            if ready := next((status for status in found if status.ready), None):
                own = {node: address for node, address in members.items() if node == first.node}
                members = own | query_listed(ready)
    seen = _match_replies(members, replies)
    if not any_release:
        for status in filter(None, (each.status for each in seen)):
            require_supported(status)
    return seen


def _authority(status: Status) -> tuple[bool, bool]:
    return bool(status.known_catalogue.version), status.ready


def query_reports(seen: Sequence[NodeStatus]) -> list[Report]:
    """Ask the members that have responded for what else `comity.node.status.verdict.judge` needs."""
    missing = [each.node for each in seen if each.status is None]
    with ThreadPoolExecutor(MAX_CONCURRENT_QUERIES) as pool:
        reports = list(pool.map(_report, seen))
        if any(each.is_linked_to(node) for each in seen for node in missing):
            time.sleep(RELAY_WAIT_S)
            reports = list(pool.map(_report, seen))
    return reports


def _report(seen: NodeStatus) -> Report:
    import redis

    from comity.node.status.survey import NO_ADDRESS, Report

    if seen.status is None:
        return Report(seen.node, error=(seen.error or "no answer") if seen.redis else NO_ADDRESS)
    try:
        with closing(connect(seen.redis, STATUS_TIMEOUT_S)) as client:
            with suppress(redis.ResponseError):
                client.ping()  # Keeps the handshake out of the measurement of the clock.
            before_ms = 1000 * time.time()
            cluster = json.loads(client.execute_command("COMITY.CLUSTER"))
    except (redis.RedisError, OSError, ValueError) as error:
        return Report(seen.node, seen.reply, error=explain_error(error))
    after_ms, at_ms = 1000 * time.time(), decode_cluster(cluster).at_ms
    clock_ms = at_ms - after_ms, at_ms + 1 - before_ms
    return Report(seen.node, seen.reply, cluster, clock_ms=clock_ms)


def leader_among(seen: Iterable[NodeStatus], log: str) -> NodeStatus | None:
    """Return the node that claims to lead a keyspace in the highest term, or None."""
    leaders = [each for each in seen if each.group(log).leader == each.node]
    return max(leaders, key=lambda each: each.group(log).term or 0, default=None)


def quorum_loss(seen: Iterable[NodeStatus]) -> str:
    """Return a node's report that the quorum is lost, or "" if a responding node may still reach one."""
    return reported_quorum_loss(each.status for each in seen if each.status is not None)


def keyspaces_by_database(seen: Iterable[NodeStatus]) -> dict[int, str]:
    """Return the keyspace of each database that exists, according to the node with the newest catalogue."""
    statuses = [each.status for each in seen if each.status is not None]
    newest = max(statuses, key=lambda status: status.known_catalogue.version, default=Status())
    return {number: name for name, number in (newest.databases or {"default": 0}).items()}


def _match_replies(members: dict[int, str], replies: Mapping[str, NodeStatus | str]) -> list[NodeStatus]:
    by_node = {found.node: found for found in replies.values() if isinstance(found, NodeStatus)}

    def missing(node: int, address: str) -> NodeStatus:
        reply = replies.get(address, "")
        error = reply if isinstance(reply, str) else f"node {reply.node} answers at {address}"
        return NodeStatus(node, address, None, error)

    return [by_node.get(node) or missing(node, address) for node, address in sorted(members.items())]


def _status(open_client: Callable[[str, float], Any], address: str) -> NodeStatus | str:
    """Return the status of the node at a Redis address, or an error message."""
    import redis

    try:
        with closing(open_client(address, STATUS_TIMEOUT_S)) as client:
            found = json.loads(client.execute_command("COMITY.STATUS"))
    except (redis.RedisError, OSError, ValueError) as error:
        return explain_error(error)
    if not isinstance(found, dict) or not (status := decode_status(found)).node:
        return "the server is not a comity node"
    return NodeStatus(status.node, address, found)
