"""Creates, amends and activates the charter (signed membership) of a Byzantine keyspace."""

import os
import re
import secrets
import time
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any

import msgspec
import redis
from msgspec.structs import replace
from redis.backoff import NoBackoff
from redis.retry import Retry

from comity.client.adapter import without_client_info
from comity.client.topology import parse_address
from comity.formats.versions import FLOOR, SUPPORTED
from comity.keyspaces.catalogue import DEFAULT, check_name
from comity.ops import login
from comity.ops.cluster_lookup import find_cluster
from comity.ops.node_status import NoNodeReachableError, query_members
from comity.protocols.byzantine import ByzantineOptions
from comity.protocols.byzantine.charter import ORIGINAL_FORMAT, Charter, CharterError, Replica, write_charters
from comity.protocols.byzantine.messages import DoubleVote
from comity.protocols.byzantine.signatures import KEY_BYTES, public_key_of
from comity.server.charters import read_charter_file, read_signing_key_file
from comity.server.config import ServerConfig
from comity.system.files import (
    make_directory,
    replace_file,
)

ACTIVATE_TIMEOUT_S = 20.0
MEMBERS_SYNTAX = "1=PEER/REDIS,2=PEER/REDIS,... as for comity serve"


class ReplicaStatus(msgspec.Struct):
    """A replica's reply to COMITY.CHARTER. `term` is its active charter version and `commit` its committed
    block height.
    """

    term: int
    commit: int
    double_votes: dict[str, DoubleVote]
    format: int = ORIGINAL_FORMAT
    """The format of the active charter version."""
    newest_format: int = ORIGINAL_FORMAT
    """The newest format in which the replica can run the keyspace."""


def default_format(url: str) -> int:
    """Return the format for a new charter: that of the cluster at `url`, or the newest one without a cluster.

    A cluster that does not answer may yet be rolled back, so it gets the format of the previous release.
    """
    if find_cluster(url).login is None:
        return SUPPORTED.newest
    try:
        formats = [each.status.format or FLOOR for each in query_members(url) if each.status]
    except NoNodeReachableError:
        return FLOOR
    return min(max([FLOOR, *formats]), SUPPORTED.newest)


def create_charter(
    directory: Path,
    name: str,
    members: str,
    clients: Iterable[str] = ("app",),
    open_: bool = False,
    options: ByzantineOptions | None = None,
    format_: int = SUPPORTED.newest,
) -> Path:
    """Write the first signed version of a charter, generate any missing keys, and return the charter's path.
    With `open_`, the replicas accept unsigned writes.
    """
    check_name(name)
    if reason := SUPPORTED.unsupported_reason(format_, "the charter"):
        raise CharterError(reason)
    path = directory / f"{_safe_file_name(name)}.charter"
    if name == DEFAULT or path.exists():
        raise CharterError(f"keyspace {name!r} already exists; choose another name, or amend its charter")
    make_directory(directory)
    charter = Charter(
        name=name,
        identity=secrets.token_bytes(KEY_BYTES),
        operator=_public_key(directory, "operator"),
        replicas=_parse_replicas(directory, members, open_),
        clients={each: _public_key(directory, f"client-{each}") for each in clients},
        options=options or ByzantineOptions(),
    )
    _sign(path, [], charter.in_format(format_))
    return path


def amend_charter(
    file: Path,
    *,
    add: str,
    remove: Collection[int],
    add_clients: Iterable[str],
    remove_clients: Collection[str],
    open_: bool | None,
) -> int:
    """Append a signed version to a charter file and return its version number.

    `add` has the syntax of `--members`. `open_` sets whether replicas accept unsigned writes; None keeps the
    current setting.
    """
    versions, directory = read_charter_file(file), file.parent
    last = versions[-1]
    is_open = all(each.open for each in last.replicas.values()) if open_ is None else open_
    kept = {node: replace(each, open=is_open) for node, each in last.replicas.items()}
    clients = {each: _public_key(directory, f"client-{each}") for each in add_clients}
    amended = replace(
        last,
        replicas=_without(kept, remove) | _parse_replicas(directory, add, is_open),
        clients=_without(last.clients, remove_clients) | clients,
    )
    if amended == last:
        raise CharterError("the amendment changes nothing; see comity charter amend --help")
    staying = {each.key for each in last.replicas.values()} & {each.key for each in amended.replicas.values()}
    if len(staying) <= 2 * amended.max_faulty:
        raise CharterError("too few replicas would remain to verify the state; replace fewer at a time")
    _sign(file, versions, replace(amended, version=last.version + 1))
    return last.version + 1


def upgrade_charter(file: Path, *, force: bool = False) -> list[Charter]:
    """Append a signed version with the newest format to a charter file, unless it has one, and return all
    versions.

    Every replica must report that it supports the format, or a quorum of them with `force`. The others would
    stop at the change, and count as faulty until they are upgraded.
    """
    versions = read_charter_file(file)
    last, newest = versions[-1], SUPPORTED.newest
    if last.format >= newest:
        return versions
    unable = [
        f"node {node}: {each if isinstance(each, str) else 'runs an older version of comity'}"
        for node, each in replica_statuses(last).items()
        if isinstance(each, str) or each.newest_format < newest
    ]
    has_quorum = len(last.replicas) - len(unable) >= last.quorum
    if unable and not (force and has_quorum):
        advice = "start or upgrade these replicas"
        if has_quorum:
            advice += ", or use --force to continue without them"
        raise CharterError(f"nothing was signed ({'; '.join(unable)}); {advice}")
    _sign(file, versions, replace(last.in_format(newest), version=last.version + 1))
    return read_charter_file(file)


def activate(versions: list[Charter]) -> dict[int, int | str] | None:
    """Submit to each replica the charter version after its active one, until a quorum reports the last
    version.

    Return None on success. After a timeout, return each replica's active version or error message.
    """
    last, deadline_s = versions[-1], time.monotonic() + ACTIVATE_TIMEOUT_S
    while True:
        replies = {
            node: each if isinstance(each, str) else each.term
            for node, each in replica_statuses(last).items()
        }
        if list(replies.values()).count(last.version) >= last.quorum:
            return None
        if time.monotonic() > deadline_s:
            return replies
        for node, version in replies.items():
            if isinstance(version, int) and 0 < version < last.version:
                _query_replica(last, last.replicas[node], msgspec.json.encode(versions[version]))
        time.sleep(0.1)


def replica_statuses(charter: Charter) -> dict[int, ReplicaStatus | str]:
    """Return each replica's status, or an error message if the query failed."""
    return {node: _query_replica(charter, replica) for node, replica in charter.replicas.items()}


def double_votes(charter: Charter, statuses: dict[int, ReplicaStatus | str]) -> dict[int, DoubleVote]:
    """Return the valid proofs of double voting that the replicas report, by the ID of the faulty node."""
    proofs = [
        proof
        for each in statuses.values()
        if not isinstance(each, str)
        for proof in each.double_votes.values()
    ]
    return {proof.first.node: proof for proof in proofs if proof.is_valid(charter)}


def _query_replica(charter: Charter, replica: Replica, *amendment: bytes) -> ReplicaStatus | str:
    """Return a replica's status or an error message. With `amendment`, also submit that encoded charter
    version.
    """
    ca = os.environ.get("COMITY_CA", "")
    options = login.Login(secure=bool(ca), ca=ca).for_redis
    options |= {"protocol": 2, **without_client_info()}  # SETINFO needs a login.
    try:
        with redis.Redis(
            *parse_address(replica.redis), socket_timeout=2.0, retry=Retry(NoBackoff(), 0), **options
        ) as client:
            reply = client.execute_command("COMITY.CHARTER", charter.name, *amendment)
        return msgspec.json.decode(reply, type=ReplicaStatus)
    except (redis.RedisError, ValueError, TypeError, RecursionError) as error:
        return ascii(str(error))[1:-1][:200] + ("" if ca else " (with TLS, set COMITY_CA)")


def _parse_replicas(directory: Path, members: str, open_: bool) -> dict[int, Replica]:
    given = ServerConfig(members=members, joining=True).membership()
    if not all(each.node and each.peer and each.redis for each in given):
        raise CharterError(f"each replica needs a node ID and both addresses: {MEMBERS_SYNTAX}")
    return {
        each.node: Replica(_public_key(directory, f"node-{each.node}"), each.peer, each.redis, open_)
        for each in given
    }


def _without(known: dict[Any, Any], leaving: Collection[Any]) -> dict[Any, Any]:
    for each in leaving:
        if each not in known:
            raise CharterError(f"the charter has no {each!r}; it has {', '.join(map(str, known))}")
    return {name: value for name, value in known.items() if name not in leaving}


def _safe_file_name(name: str) -> str:
    if not re.fullmatch(r"\w[\w.-]{0,63}", name):
        raise CharterError(f"{name!r} is not a valid file name; use letters, digits, '.', '-' and '_'")
    return name


def _public_key(directory: Path, owner: str) -> bytes:
    """Return the owner's public key. Generate the private key file if it is missing."""
    path = directory / f"{_safe_file_name(owner)}.key"
    if not path.exists():
        replace_file(path, secrets.token_hex(KEY_BYTES).encode() + b"\n")
    return public_key_of(read_signing_key_file(path))


def _sign(path: Path, before: list[Charter], charter: Charter) -> None:
    """Sign a new version of a charter (a Byzantine keyspace's definition) with the operator key, and validate
    it. Write the earlier versions, `before`, and then this one to `path`.
    """
    signed = charter.signed(read_signing_key_file(path.parent / "operator.key"))
    if error := signed.invalid_reason(before[-1] if before else None):
        raise CharterError(f"invalid charter: {error}")
    replace_file(path, write_charters([*before, signed]))
