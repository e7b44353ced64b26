"""Implements `trust="quorum"` by connecting the client to a verifying proxy in the same process."""

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from redis.backoff import NoBackoff

from comity.client.options import Options

CONFLICTING_OPTIONS = frozenset(
    {"host", "port", "nodes", "connection_pool", "username", "password", "retry", "unix_socket_path"}
)
"""The keywords that cannot be combined with `trust="quorum"`."""


@contextmanager
def apply_trust_options(client: Any, given: dict[str, Any], retry: Any) -> Iterator[None]:
    """Rewrite the keywords in `given` for the client that is constructed inside the `with` block.

    For `trust="quorum"`, this starts a `Verifier` and points the client at it. `retry` is redis-py's `Retry`
    class.
    """
    trust, charter, key = given.pop("trust", "node"), given.pop("charter", ""), given.pop("key", "")
    if trust == "node" and not (charter or key):
        yield
        return
    if trust != "quorum" or not (charter and key):
        raise ValueError(
            'trust must be "node" (the default), or "quorum" together with the files charter= and key=; '
            "see comity charter --help"
        )
    if useless := CONFLICTING_OPTIONS & given.keys():
        raise ValueError(
            f'{min(useless)} cannot be used with trust="quorum": '
            "the charter lists the replicas, and the key identifies the client"
        )
    if given.get("socket_timeout") is not None:
        raise ValueError('socket_timeout cannot be used with trust="quorum"; pass call_s=SECONDS')
    if given.get("db"):
        raise ValueError('db cannot be used with trust="quorum": a Byzantine keyspace is in database 0')
    if given.pop("ssl", False) and not given.get("ssl_ca_certs"):
        raise ValueError(
            "ssl=True requires ssl_ca_certs, the CA certificate that signed the replicas' certificates"
        )
    # Imported late, because loading the command table is slow.
    from comity.client.verifier import Verifier, load_quorum

    call_s, ca = given.pop("call_s", Options.call_s), given.pop("ssl_ca_certs", "")
    verifier = Verifier(load_quorum(charter, key, call_s, ca))
    # Only the verifier may retry: a retry by redis-py would execute the command twice.
    given.update(unix_socket_path=verifier.path, retry=retry(NoBackoff(), 0), socket_timeout=None)
    try:
        yield
    finally:
        weakref.finalize(getattr(client, "connection_pool", client), verifier.close)
