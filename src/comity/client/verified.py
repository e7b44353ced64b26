"""`trust="quorum"`: redis-py's own client, at a verifier that this process runs for it."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from redis.backoff import NoBackoff

from comity.client.options import Options

ELSEWHERE = frozenset({"host", "port", "nodes", "connection_pool", "username", "password", "retry"})


@contextmanager
def trusting(client: Any, given: dict[str, Any], retry: Any) -> Iterator[None]:
    """Change the keywords with which a client is made meanwhile. retry: redis-py's class for it."""
    trust, charter, key = given.pop("trust", "node"), given.pop("charter", ""), given.pop("key", "")
    if trust == "node" and not (charter or key):
        yield
        return
    if trust != "quorum" or not (charter and key):
        raise ValueError(
            'trust must be "node" (the default), or "quorum" together with the files charter= and key=; '
            "see comity charter --help"
        )
    if useless := ELSEWHERE & given.keys():
        raise ValueError(
            f'{min(useless)} cannot be used with trust="quorum": '
            "the charter lists the replicas, and the key identifies the client"
        )
    if given.pop("ssl", False) and not given.get("ssl_ca_certs"):
        raise ValueError(
            "ssl=True requires ssl_ca_certs, the CA certificate that signed the replicas' certificates"
        )
    from comity.client.verifier import Verifier, quorum_of  # It knows all commands, which takes a while.

    call_s, ca = given.pop("call_s", Options.call_s), given.pop("ssl_ca_certs", "")
    verifier = Verifier(quorum_of(charter, key, call_s, ca))
    # The verifier tries again, and knows when to stop: what redis-py repeated would be done twice.
    given.update(unix_socket_path=verifier.path, retry=retry(NoBackoff(), 0), socket_timeout=None)
    try:
        yield
    finally:
        weakref.finalize(getattr(client, "connection_pool", client), verifier.close)
