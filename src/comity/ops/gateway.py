"""A gateway: a node that clients of one machine speak to, and that has no say in the cluster.

It follows the log of the control group, as whoever has just joined does, and stays so: it does not vote, and
gets no keyspaces. So it knows at any moment who leads what, and passes commands on as every node does.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from comity.ops.admin_http import order
from comity.ops.node_status import NobodyAnswers, Seen, survey
from comity.server.config import ServerConfig
from comity.server.errors import SettingsError

RETRY_S = 0.5
LONGEST_S = 10.0


def join(settings: ServerConfig, note: Callable[..., None]) -> None:
    """Have the cluster know this node, on a thread of its own, once somebody leads. Where there are users an
    operator has added it, and it has an invitation."""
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
        trouble = _add(url, settings)
        if not trouble:
            return
        if trouble != last:
            note("gateway not known yet", reason=trouble)
        last = trouble
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, LONGEST_S)


def _add(url: str, settings: ServerConfig) -> str:
    """Ask who leads; why it could not be done, "" where this node is known."""
    try:
        seen = survey(url)
    except (NobodyAnswers, ValueError) as error:
        return str(error)
    leader = next((each for each in seen if _leads(each)), None)
    if leader is None:
        return "the cluster has no leader"
    if settings.node in leader.addresses:
        return ""
    if not leader.admin:
        return f"the leader, node {leader.node}, has no admin port; add the gateway with `comity member add`"
    where = {"node": settings.node, "peer": settings.peer, "redis": settings.redis}
    status, answer = order(leader.admin, "/members", {"action": "add", "keyspace": "default", **where})
    return "" if status == 200 else str(answer.get("error", answer))


def _leads(seen: Seen) -> bool:
    return seen.keyspaces.get("default", {}).get("leader") == seen.node
