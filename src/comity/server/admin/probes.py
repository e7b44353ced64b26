"""`/livez` and `/readyz`: the admin routes for kubelet and load balancers, which have no credentials.

Anyone who reaches the port can call them, so a response is one of a few fixed texts. The reason why a node
is not ready is at `/health` or `/status`, which need a user.
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import parse_qsl

from comity.formats.keyspace_names import is_database_keyspace
from comity.keyspaces.catalogue import DEFAULT
from comity.server.admin.http import Request, Response, error_response, text_response

if TYPE_CHECKING:
    from comity.node.host import Host

LIVENESS_PATH, READINESS_PATH = "/livez", "/readyz"
OK, NOT_READY = text_response("ok\n"), text_response("not ready\n", 503)


def answer_probe(host: Host, request: Request) -> Response | None:
    """Return the response to a probe, or None if the request is not a probe that its sender may make.

    `comity-allow` does not apply to `/livez`: its 403 would show just as well that the node is alive, and
    would make kubelet restart every node.
    """
    is_readiness = request.path == READINESS_PATH and host.clients.rate_limiter.allows(request.remote)
    if not is_readiness and request.path != LIVENESS_PATH:
        return None
    if request.method not in ("GET", "HEAD"):
        return error_response(405, "method not allowed; use GET")
    if not is_readiness:
        return OK  # This runs on the node's event loop, so a hung node does not get here.
    match sorted(parse_qsl(request.query, keep_blank_values=True)):
        case []:
            ready = host.readiness.can_serve()
        case [("caught-up", "" | "1" | "true")]:
            ready = host.startup_lag.probe(host.readiness.can_serve())
        case [("caught-up", "" | "1" | "true"), ("keyspace", name)] if name:
            ready = host.startup_lag.probe(host.readiness.can_serve_keyspace(name))
        case [("keyspace", name)] if name:
            ready = host.readiness.can_serve_keyspace(name)
        case [("writes", "" | "1" | "true")]:
            ready = host.readiness.takes_writes()
        case [("keyspace", name), ("writes", "" | "1" | "true")] if name:
            ready = host.readiness.takes_writes(name)
        case [("leader", "" | "1" | "true")]:
            ready = host.readiness.leads_keyspace(DEFAULT)
        case [("keyspace", name), ("leader", "" | "1" | "true")]:
            if name != DEFAULT and not is_database_keyspace(name):
                # Another leader than that of `default` would reveal that the name exists.
                return error_response(400, "with leader, the keyspace must be default or a database (:db1)")
            ready = host.readiness.leads_keyspace(name)
        case _:
            # Ignoring a misspelled parameter would silently turn the check into a weaker one.
            return error_response(
                400,
                "the parameters are keyspace=NAME and one of writes, leader and caught-up, each at most once",
            )
    return OK if ready else NOT_READY
