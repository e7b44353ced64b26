"""Discovers the members of a cluster through any node's Redis port, and fetches each member's status."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Any

from comity.ops.redis_connection import connect, explain_error, resolve_url, unreachable_message
from comity.parsing.addresses import WILDCARD_HOSTS

STATUS_TIMEOUT_S = 2.0
MAX_CONCURRENT_QUERIES = 16


class NoNodeReachableError(RuntimeError):
    """No node responded at any of the given addresses."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The result of querying one member for its status."""

    node: int
    """The node ID."""
    redis: str
    """The node's Redis address, or "" if the cluster has none for it."""
    status: dict[str, Any] | None
    """The reply to COMITY.STATUS, or None if the node did not respond."""

    @property
    def needs_join_token(self) -> bool:
        """Whether the cluster admits a new node only with a join token, as it does once it has users."""
        return bool(self.status and self.status.get("needs_join_token"))

    @property
    def keyspaces(self) -> dict[str, dict[str, Any]]:
        """The node's status for each keyspace, by name, including keyspaces of which it holds no replica."""
        return {} if self.status is None else {**self.status.get("elsewhere", {}), **self.status["groups"]}

    @property
    def addresses(self) -> dict[int, dict[str, str]]:
        """The addresses of all members according to this node, by node ID."""
        return {} if self.status is None else {int(n): at for n, at in self.status["addresses"].items()}

    @property
    def admin(self) -> str:
        """The address at which to reach the node's admin port, or "" if it has none or did not respond."""
        admin = self.addresses[self.node]["admin"] if self.status is not None else ""
        host, colon, port = admin.rpartition(":")
        if colon and host.strip("[]") in WILDCARD_HOSTS:  # It also listens where Redis clients go.
            host = self.redis.rpartition(":")[0]
        return host + colon + port


def query_members(url: str, open_client: Callable[[str, float], Any] | None = None) -> list[NodeStatus]:
    """Query every member that the first responding node knows, and return the results in node ID order.

    `open_client` replaces `connect`. Raise `ValueError` if the URL is invalid, and `NoNodeReachableError` if
    no node responds.
    """
    return query_addresses(resolve_url(url), open_client)


def query_addresses(
    addresses: list[str], open_client: Callable[[str, float], Any] | None = None
) -> list[NodeStatus]:
    """Like `query_members`, but start from Redis addresses. The login is that of the URL resolved last."""
    query = partial(_status, open_client or connect)
    with ThreadPoolExecutor(MAX_CONCURRENT_QUERIES) as pool:
        replies = dict(zip(addresses, pool.map(query, addresses), strict=True))
        answers = {address: found if isinstance(found, dict) else None for address, found in replies.items()}
        first = next((status for status in answers.values() if status is not None), None)
        if first is None:
            causes = [f"{address}: {error}" for address, error in replies.items()]
            raise NoNodeReachableError(unreachable_message(addresses, *causes))
        members = {int(node): found["redis"] for node, found in first["addresses"].items()}
        unqueried = [redis for redis in members.values() if redis and redis not in answers]
        for address, found in zip(unqueried, pool.map(query, unqueried), strict=True):
            answers[address] = found if isinstance(found, dict) else None
    return _match_replies(members, answers.items())


def leader_among(seen: Iterable[NodeStatus], log: str) -> NodeStatus | None:
    """Return the node that claims to lead a keyspace in the highest term, or None."""
    leaders = [each for each in seen if each.keyspaces.get(log, {}).get("leader") == each.node]
    return max(leaders, key=lambda each: each.keyspaces[log].get("term", 0), default=None)


def quorum_loss(seen: Iterable[NodeStatus]) -> str:
    """Return a node's report that the quorum is lost, or "" if a responding node may still reach one."""
    reports = [each.status.get("quorum_lost", "") for each in seen if each.status is not None]
    return reports[0] if reports and all(reports) else ""


def keyspaces_by_database(seen: Iterable[NodeStatus]) -> dict[int, str]:
    """Return the keyspace of each database that exists, according to the node with the newest catalogue."""
    statuses = [each.status for each in seen if each.status is not None]
    newest = max(statuses, key=lambda status: status["catalogue"].get("version", 0), default={})
    # A node of an earlier release reports no databases.
    return {number: name for name, number in newest.get("databases", {"default": 0}).items()}


def _match_replies(
    members: dict[int, str], answers: Iterable[tuple[str, dict[str, Any] | None]]
) -> list[NodeStatus]:
    by_node = {status["node"]: (address, status) for address, status in answers if status is not None}
    return [NodeStatus(node, *by_node.get(node, (redis, None))) for node, redis in sorted(members.items())]


def _status(open_client: Callable[[str, float], Any], address: str) -> dict[str, Any] | str:
    """Return the status of the node at a Redis address, or an error message."""
    import redis

    try:
        with closing(open_client(address, STATUS_TIMEOUT_S)) as client:
            found = json.loads(client.execute_command("COMITY.STATUS"))
    except (redis.RedisError, OSError, ValueError) as error:
        return explain_error(error)
    return found if isinstance(found, dict) and "addresses" in found else "the server is not a comity node"
