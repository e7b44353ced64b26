"""What a copy of a comity cluster would lack of its data or protection, and the options that accept that."""

import json
from collections.abc import Collection, Mapping
from contextlib import closing

import redis

from comity.client.errors import reply_code
from comity.keyspaces.siblings import max_values
from comity.observe.status import decode_status
from comity.ops.errors import CommandError
from comity.ops.node_status import NoNodeReachableError, query_members
from comity.ops.transfer.connection import BulkConnection, is_error
from comity.ops.transfer.servers import NO_LOGIN, SourceServers
from comity.ops.transfer.target import Target
from comity.store.leaderless.scan import keyspace_of_pattern

UNENCRYPTED, WITHOUT_PASSWORDS = "--unencrypted", "--without-passwords"
DROP_SIBLINGS, SKIP_EXTERNAL = "--drop-siblings", "--skip-external"
OPEN_DESTINATION = "the source requires a login, but the destination does not (give it a password first)"

Shortfalls = Mapping[str, str]
"""A description, or "" if there is nothing to report, by the option that accepts the shortfall."""


class ShortfallError(CommandError):
    """A copy was refused before it changed any data."""


def describe(found: Shortfalls, accepted: Collection[str]) -> str:
    """Return one line about the shortfalls that are not accepted, or ""."""
    return "; ".join(
        f"{text}: {option} accepts that" for option, text in found.items() if text and option not in accepted
    )


def require_accepted(found: Shortfalls, accepted: Collection[str]) -> None:
    """Raise `ShortfallError` if a shortfall is not accepted."""
    if text := describe(found, accepted):
        raise ShortfallError(f"nothing was copied, because {text}", 2)


def unencrypted_nodes(url: str) -> list[int]:
    """Return the members of a cluster that say they store clear text. Raises `NoNodeReachableError`."""
    return [each.node for each in query_members(url) if each.status and not each.status.encrypted]


def of_encryption(is_required: bool, url: str) -> Shortfalls:
    """Check that the members of the comity cluster at `url` encrypt their data, if that is required."""
    if not is_required:
        return {}
    try:
        nodes = unencrypted_nodes(url)
    except NoNodeReachableError as error:
        return {UNENCRYPTED: f"the source is encrypted at rest, and the destination may not be ({error})"}
    text = (
        f"the source is encrypted at rest, but the destination's node {', '.join(map(str, nodes))} is not "
        "(start it empty with --encryption-key)"
    )
    return {UNENCRYPTED: text} if nodes else {}


def is_encrypted(servers: SourceServers) -> bool:
    """Return whether a comity cluster encrypts its data at rest, or will not say."""
    reply = servers.connection(servers.masters[0]).call(b"COMITY.STATUS")
    return is_error(reply) or decode_status(reply).encrypted


def requires_login(servers: SourceServers) -> bool:
    """Return whether a server refuses to read keys for a client without a password or certificate.

    Raises `redis.ConnectionError` if it cannot be reached with the login either.
    """
    anonymous = servers.options_for(servers.masters[0]) | NO_LOGIN
    for name in ("ssl_certfile", "ssl_keyfile"):
        anonymous.pop(name, None)
    try:
        with closing(BulkConnection(anonymous)) as connection:
            reply = connection.call(b"TYPE", b"key")
    except redis.AuthenticationError:
        return True
    except redis.ConnectionError:  # A TLS handshake may need a certificate, or the server may have failed.
        with closing(BulkConnection(servers.options_for(servers.masters[0]))) as connection:
            connection.call(b"PING")
        return True
    return is_error(reply) and reply_code(reply) in ("NOAUTH", "NOPERM")


def is_selected(keyspace: str, database: int, target: Target) -> bool:
    """Return whether an import may copy keys of a keyspace, which is in this database of the source."""
    matches = bool(database) or keyspace_of_pattern(target.match) in (None, keyspace.encode())
    return matches and target.database_for(database) is not None


def of_siblings(keyspaces: Collection[str]) -> Shortfalls:
    """Describe keyspaces that keep concurrent values."""
    names = ", ".join(sorted(keyspaces))
    return {DROP_SIBLINGS: names and f"only the newest sibling of each key is copied from keyspace {names}"}


def of_running_source(servers: SourceServers, target: Target, url: str) -> Shortfalls:
    """Return the shortfalls of a copy of a comity cluster's keys, without its users, to `url`.

    Raise `ShortfallError` if the destination lacks a Byzantine keyspace, which only its charter can create.
    """
    call, with_siblings = servers.connection(servers.masters[0]).call, []
    rows = call(b"KEYSPACE", b"LIST")
    modes = {} if is_error(rows) else {name: mode for name, mode, *_ in rows}
    for name in (name for name, mode in modes.items() if mode == b"byzantine"):
        is_wanted = target.limits.is_comity and target.database_for(0) == 0
        if is_wanted and is_selected(name.decode(), 0, target) and not target.limits.has_keyspace(name):
            raise ShortfallError(
                f"nothing was copied, because the destination lacks the Byzantine keyspace {name.decode()}; "
                f"give it an open charter, or run `comity keyspace create {name.decode()}` for ordinary keys",
                2,
            )
    for name in (name for name, mode in modes.items() if mode == b"quorum"):
        if is_error(reply := call(b"KEYSPACE", b"INFO", name)):
            raise reply
        info = json.loads(reply)
        keeps_siblings = max_values("quorum", info.get("options", {})) > 1
        if keeps_siblings and is_selected(name.decode(), info.get("database", 0), target):
            with_siblings.append(name.decode())
    found = dict(of_siblings(with_siblings))
    if target.limits.is_comity:
        found |= of_encryption(is_encrypted(servers), url)
        if requires_login(servers) and not requires_login(target.servers):
            found[WITHOUT_PASSWORDS] = OPEN_DESTINATION
    return found
