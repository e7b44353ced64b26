"""Embedded nodes that form a cluster: their settings, and changes to their membership.

Only the leader can change the members, and an embedded node has no admin port. A node therefore publishes its
request on a channel to which every embedded peer subscribes. Messages are signed with the cluster key, and a
request holds only for the membership that its sender saw, so that a client cannot forge or replay one.
"""

import asyncio
import hmac
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import hiredis
import msgspec

from comity.formats.calls import CommandError, IndeterminateError, encode_command
from comity.parsing.addresses import address_of_pair
from comity.replica import (
    REASON_INVALID,
    AddMember,
    Done,
    Members,
    Operation,
    Outcome,
    PromoteMember,
    Refused,
    RemoveMember,
)
from comity.server.config import ServerConfig
from comity.server.disk.datadir import read_bootstrap
from comity.server.driver import AsyncioDriver
from comity.server.errors import DataDirectoryError, SettingsError

CHANNEL = "comity:peers"
RETRY_S = 0.2
_SIGNATURE_BYTES = 32

Peers = Iterable[str | tuple[str, int]] | Mapping[int, str | tuple[str, int]]


def peer_settings(peers: Peers, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings `peer` and `members` that `peers` stands for. Raises `SettingsError`."""
    if isinstance(peers, str | bytes | set | frozenset) or not isinstance(peers, Iterable):
        raise SettingsError(f"peers must be a list of addresses, or a dict by node ID, not {peers!r}")
    given = dict(peers) if isinstance(peers, Mapping) else dict(enumerate(peers, 1))
    addresses = {number: address_of_pair(address) or address for number, address in given.items()}
    for number, address in addresses.items():
        if type(number) is not int or not isinstance(address, str) or set(address) & set(",/="):
            raise SettingsError(f"peers: node {number!r} at {address!r} is not a node ID and a host:port")
    if len(set(addresses.values())) < len(addresses):
        raise SettingsError("peers lists an address twice")
    node = settings.get("node")
    if type(node) is not int or node not in addresses:
        raise SettingsError(
            f"node must be this process's ID in peers, one of {list(addresses)}, not {node!r}"
        )
    if "members" in settings:
        raise SettingsError("peers replaces members; pass only one of them")
    redis = {node: settings.get("redis", "")}
    members = ",".join(f"{number}={address}/{redis.get(number, '')}" for number, address in addresses.items())
    joining = bool(settings.get("joining") or settings.get("join_token") or settings.get("invitation"))
    return {"peer": addresses[node], **settings, "members": members, "joining": joining}


def reject_single_node_directory(settings: ServerConfig) -> None:
    """Raise `DataDirectoryError` if the node would stay alone while its peers form a cluster of their own."""
    alone = ServerConfig(node=settings.node).bootstrap()
    if settings.engine != "memory" and read_bootstrap(settings.data, settings.node) == alone:
        raise DataDirectoryError(
            f"{settings.data} was created without peers, so it is a cluster of its own",
            "use a new directory; a cluster that is to grow can start with peers=[ADDRESS]",
        )


class _Request(msgspec.Struct, frozen=True, array_like=True, tag="request"):
    nonce: bytes
    members: Members
    operation: Operation
    accept_loss: bool = False


class _Reply(msgspec.Struct, frozen=True, array_like=True, tag="reply"):
    nonce: bytes
    error: str
    """Why the change was not made; "" if it was."""
    is_final: bool


class Membership:
    """Requests membership changes, and makes those of others while this node leads. Use it on the loop."""

    def __init__(self, driver: AsyncioDriver, user: bytes) -> None:
        self._driver = driver
        self._replies: dict[bytes, _Reply | None] = {}
        self._user = user
        self._subscribe()

    @property
    def members(self) -> Members:
        """The members, as far as this node knows."""
        members: Members = self._driver.host.router.default.core.members
        return members

    async def change(self, operation: Operation, timeout_s: float, accept_loss: bool = False) -> None:
        """Repeat a request until the leader has made the change. Raises `CommandError`."""
        nonce, loop = os.urandom(16), asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        self._replies[nonce] = reply = None
        try:
            while reply is None or not reply.is_final:
                if loop.time() >= deadline_s:
                    reason = "no leader has answered" if reply is None else reply.error
                    raise IndeterminateError(f"INDETERMINATE the change is not complete: {reason}; repeat it")
                self._publish(_Request(nonce, self.members, operation, accept_loss))
                await asyncio.sleep(RETRY_S)
                reply = self._replies[nonce]
        finally:
            del self._replies[nonce]
        if reply.error:
            raise CommandError(f"ERR {reply.error}")

    def _subscribe(self) -> None:
        """Open the one connection. With RESP3, it can publish while it is subscribed."""
        self._reader = hiredis.Reader()
        self._connection = self._driver.clients.loopback(self._on_data, self._user)
        self._connection.on_closed_by_node = self._subscribe_later
        self._connection.send(encode_command(("HELLO", 3)) + encode_command(("SUBSCRIBE", CHANNEL)))

    def _subscribe_later(self) -> None:
        if not self._driver.host.context.stopping:
            self._driver.loop.call_later(RETRY_S, self._subscribe)

    def _sign(self, body: bytes) -> bytes:
        return hmac.digest(self._driver.cluster_key(), CHANNEL.encode() + body, "sha256")

    def _publish(self, message: _Request | _Reply) -> None:
        body = msgspec.msgpack.encode(message)
        self._connection.send(encode_command(("PUBLISH", CHANNEL, self._sign(body) + body)))

    def _on_data(self, data: bytes) -> None:
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            if isinstance(reply, list) and reply[0] == b"message":
                self._driver.loop.call_soon(self._on_message, reply[2])

    def _on_message(self, data: bytes) -> None:
        signature, body = data[:_SIGNATURE_BYTES], data[_SIGNATURE_BYTES:]
        if not self._driver.cluster_key() or not hmac.compare_digest(signature, self._sign(body)):
            return
        with suppress(msgspec.DecodeError):  # A newer version may have sent it.
            message = msgspec.msgpack.decode(body, type=_Request | _Reply)
            if isinstance(message, _Reply):
                known = self._replies.get(message.nonce)
                if message.nonce in self._replies and not (known and known.is_final):
                    self._replies[message.nonce] = message
            elif self._driver.host.metadata_group.is_leader and message.members == self.members:
                self._on_request(message)

    def _on_request(self, request: _Request) -> None:
        def done(outcome: Outcome) -> None:
            self._driver.loop.call_soon(self._on_outcome, request.nonce, outcome)

        if not _is_reflected(request.operation, self.members):
            administer = partial(self._driver.host.administer, accept_loss=request.accept_loss)
            self._driver.deliver(administer, "default", request.operation, done)
        elif getattr(self._driver.host.router.default.core, "steady", False):  # The members are committed.
            self._publish(_Reply(request.nonce, "", is_final=True))

    def _on_outcome(self, nonce: bytes, outcome: Outcome) -> None:
        if isinstance(outcome, Done):
            self._publish(_Reply(nonce, "", is_final=True))
        elif isinstance(outcome, Refused):
            self._publish(_Reply(nonce, outcome.detail or outcome.reason, outcome.reason == REASON_INVALID))


def _is_reflected(operation: Operation, members: Members) -> bool:
    """Return whether the members already are as `operation` would make them."""
    if isinstance(operation, AddMember):
        known = members.member(operation.member.node)
        return known is not None and known.peer == operation.member.peer
    if isinstance(operation, PromoteMember):
        return operation.node in members.voters
    return isinstance(operation, RemoveMember) and operation.node not in members.everyone()
