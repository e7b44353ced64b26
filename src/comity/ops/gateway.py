"""Registers a gateway with its cluster. A gateway is a node that only forwards its clients' commands.

A gateway is a permanent learner of the metadata group: it does not vote and stores no keyspaces. It follows
the metadata log, so it knows where to forward each command.
"""

import threading
import time
from collections.abc import Callable

from comity.ops.admin_http import post_json
from comity.ops.node_status import NoNodeReachableError, leader_among, query_members
from comity.server.config import ServerConfig
from comity.server.errors import SettingsError

RETRY_S = 0.5
MAX_RETRY_S = 10.0


def join(settings: ServerConfig, note: Callable[..., None]) -> None:
    """Add this node to the cluster as a learner, retrying in a background thread until that succeeds.

    Do nothing if the node has a join token or secrets: on a secure cluster, the operator adds the gateway.
    Otherwise, raise `SettingsError` if the settings list no other member.
    """
    if settings.invitation or settings.secrets:
        return
    others = [member.redis for member in settings.membership() if member.node != settings.node]
    if not others:
        raise SettingsError(
            "--gateway requires a cluster to forward commands to", "list its nodes with --members"
        )
    url = "redis://" + ",".join(others)
    threading.Thread(target=_join, args=(url, settings, note), daemon=True).start()


def _join(url: str, settings: ServerConfig, note: Callable[..., None]) -> None:
    pause_s, last = RETRY_S, ""
    while True:
        error = _request_membership(url, settings)
        if not error:
            return
        if error != last:
            note("gateway not known yet", reason=error)
        last = error
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, MAX_RETRY_S)


def _request_membership(url: str, settings: ServerConfig) -> str:
    """Ask the leader to add this node. Return "" if the node is now a member, or else an error message."""
    try:
        seen = query_members(url)
    except (NoNodeReachableError, ValueError) as error:
        return str(error)
    leader = leader_among(seen, "default")
    if leader is None:
        return "the cluster has no leader"
    if settings.node in leader.addresses:
        return ""
    if not leader.admin:
        return f"the leader, node {leader.node}, has no admin port; add the gateway with `comity member add`"
    where = {"node": settings.node, "peer": settings.peer, "redis": settings.redis, "gateway": True}
    where["with_database_0"] = settings.with_database_0
    status, answer = post_json(leader.admin, "/members", {"action": "add", "keyspace": "default", **where})
    return "" if status == 200 else str(answer.get("error", answer))
