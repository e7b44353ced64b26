"""Chooses a starting node's cluster key, and stops a node that was started for the wrong cluster.

A restored or recovered cluster has a new cluster key, so that it rejects the old nodes. The secrets
directories still hold the old key. A join token of such a cluster identifies the new key, and the joining
node then ignores the key in its secrets and receives the new one from the cluster.

Every check here runs before the data directory is created or changed.
"""

import asyncio
import os
from contextlib import closing, suppress
from pathlib import Path

from comity.formats.errors import FrameError
from comity.formats.frames import FrameParser
from comity.formats.handshake import (
    MAX_HANDSHAKE_BYTES,
    NONCE_BYTES,
    Challenge,
    Hello,
    decode_challenge,
    encode_hello,
)
from comity.formats.versions import RUNNABLE
from comity.node.control.join_tokens import key_id, key_id_in
from comity.node.control.raising import EARLIER_VERSION
from comity.replica import Member
from comity.server.config import ServerConfig
from comity.server.disk.datadir import identity_of, is_unused
from comity.server.encryption import DataKeys, is_encrypted
from comity.server.errors import DataDirectoryError, SettingsError, StartError
from comity.server.listener import split_address
from comity.server.peers.cluster_key import KEY_FILE_NAME, ClusterKeyFile
from comity.server.replacement import read_replacement
from comity.server.tls import Tls
from comity.system.dialing import open_stream

FORMAT_1_REJECTION = b"the peer"
"""A node of format 1 rejects a hello with plain text that begins like this, which no frame does."""
PROBE_TIMEOUT_S = 2.0
"""How long a new node waits for a connection to another member, and then for the member to identify its key.
The DNS lookup does not count. A silent member is ignored.
"""


async def choose_cluster_key(settings: ServerConfig, tls: Tls | None) -> ClusterKeyFile:
    """Return the key file that the node starts with. Raises `StartError`."""
    secret = ClusterKeyFile(settings.cluster_key_path())
    if settings.key_file:
        return secret
    wanted = key_id_in(settings.invitation)
    successor = read_replacement(settings.data) if settings.engine != "memory" else None
    has_data = settings.engine != "memory" and identity_of(settings.data) and not is_unused(settings.data)
    if has_data and (successor is None or successor.begun):
        source = settings.encryption_key if wanted and is_encrypted(settings.data) else ""
        cipher = DataKeys(settings.data, source, created=False).cipher() if source else None
        secret.use_directory(settings.data, cipher)
        if wanted and secret.text and key_id(secret.text) != wanted:
            raise DataDirectoryError(
                f"data directory {settings.data} and the join token belong to different clusters",
                "to join that cluster, move its contents aside and run this command again; to run the "
                "directory's own cluster, omit the token",
            )
    elif secret.is_from_settings and wanted:
        return secret if key_id(secret.text) == wanted else ClusterKeyFile()
    elif secret.is_from_settings and tls is not None:
        await _check_members(settings, tls, key_id(secret.text))
    return secret


def carry_over_key(settings: ServerConfig, secret: ClusterKeyFile) -> None:
    """Save a rebuilt node's cluster key again, if the data keys that encrypt it were moved aside. If those
    are lost or damaged, the node depends on its cluster to send the key.
    """
    if secret.text or secret.is_from_settings or (successor := read_replacement(settings.data)) is None:
        return
    aside, former = successor.directory_aside(Path(settings.data)), ClusterKeyFile()
    with suppress(StartError, OSError):
        keys = DataKeys(str(aside), settings.encryption_key, created=False)
        former.use_directory(settings.data, keys.cipher())
        if former.text:
            secret.write(former.text)
            secret.text = former.text


def remember_choice(settings: ServerConfig, secret: ClusterKeyFile) -> None:
    """If the node ignores the key in its secrets, create an empty key file in its data directory, so that it
    also does so if it restarts before the cluster has sent the key. Raises `DataDirectoryError`.
    """
    if secret.is_from_settings or not settings.cluster_key_path():
        return
    try:
        secret.write("")
    except OSError as error:
        path = Path(settings.data, KEY_FILE_NAME)
        raise DataDirectoryError(f"{path} cannot be written: {error.strerror}") from error


async def _check_members(settings: ServerConfig, tls: Tls, own_key_id: str) -> None:
    """Raise `SettingsError` if a listed member runs with another key. The new nodes could otherwise form a
    second, empty cluster next to a restored one, and acknowledge writes there.
    """
    others = [each for each in settings.membership() if each.node != settings.node and each.peer]
    found = await asyncio.gather(*(_key_id_of(each, settings, tls) for each in others))
    for member, theirs in zip(others, found, strict=True):
        if theirs and theirs != own_key_id:
            raise SettingsError(
                f"node {member.node} at {member.peer} already runs a cluster, such as a restored one, that "
                f"node {settings.node} can join only with a join token",
                f"run `comity member add {settings.node} {settings.peer} {settings.redis}` on the "
                "administration machine, and start this node with the whole --join-token that it prints; if "
                f"node {settings.node} was a member and has lost its disk, run `comity rebuild "
                f"{settings.node}` instead",
            )


async def _key_id_of(member: Member, settings: ServerConfig, tls: Tls) -> str:
    """Return a member's `Challenge.key_id`, or "" if it does not answer."""
    with suppress(OSError, TimeoutError, ValueError, FrameError):
        return (await request_challenge(member.node, member.peer, settings, tls)).key_id
    return ""


async def request_challenge(node: int, address: str, settings: ServerConfig, tls: Tls | None) -> Challenge:
    """Begin a handshake with a member, which records nothing about that, and return its challenge.

    Raises `FrameError` for a rejection or another node, and `OSError`, `TimeoutError` or `ValueError`.
    """
    nonce, context = os.urandom(NONCE_BYTES), None if tls is None else tls.outgoing_context
    hello = Hello(cluster=settings.cluster, node=settings.node, incarnation=0, nonce=nonce, formats=RUNNABLE)
    reader, writer = await open_stream(*split_address(address), context, PROBE_TIMEOUT_S)
    async with asyncio.timeout(PROBE_TIMEOUT_S):
        with closing(writer):
            if tls is not None and (rejection := tls.verify_node(writer.transport, node)):
                raise FrameError(rejection)
            writer.write(encode_hello(hello))
            parser = FrameParser(MAX_HANDSHAKE_BYTES)
            while data := await reader.read(MAX_HANDSHAKE_BYTES):
                if data.startswith(FORMAT_1_REJECTION):
                    raise FrameError(EARLIER_VERSION)
                if frames := parser.feed(data):
                    if (challenge := decode_challenge(frames[0])).node != node:
                        raise FrameError(f"that address belongs to node {challenge.node}")
                    return challenge
    raise ConnectionResetError(f"{address} closed the connection without an answer")
