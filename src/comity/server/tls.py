"""What a node keeps secret, in one directory, as `comity init` makes it.

ca.crt            the authority of the cluster: who has a certificate of it belongs to it
node.crt, node.key   this node's own
revoked.crl       certificates that are worth nothing any more
cluster.key       what nodes show one another
users.acl         with which users a new cluster begins

Its files are looked at again and again: a renewed certificate, or one that was revoked, counts from then on.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import time
from collections.abc import Callable
from typing import Any

from comity.server import certificates
from comity.server.certificates import NODE, USER, Identity
from comity.server.errors import SettingsError

AUTHORITY, CERTIFICATE, KEY, REVOKED = "ca.crt", "node.crt", "node.key", "revoked.crl"
CLUSTER_KEY, USERS = "cluster.key", "users.acl"
LOOK_S = 1.0
SOON_S = 21 * 86_400
"""A certificate that ends so soon is spoken of once a day."""
DAY_S = 86_400


class Tls:
    """The certificates of one node, and what they are for. optional: whether who speaks without TLS is heard
    too, as long as a cluster changes over."""

    def __init__(self, directory: str, *, optional: bool, note: Callable[..., None]) -> None:
        self.directory = directory
        self.optional = optional
        self.note = note
        self.identity: Identity
        self.ends_s = 0.0
        """When this node's certificate ends, in Unix seconds."""
        self.revoked: frozenset[str] = frozenset()
        """The serial numbers of revoked certificates."""
        self.changed: list[Callable[[], None]] = []
        """Called when other certificates count."""
        self._seen: object = None
        self.clients: ssl.SSLContext
        """For the Redis port: a client may show a certificate."""
        self.peers: ssl.SSLContext
        """For the peer port: a node has to."""
        self.admin: ssl.SSLContext
        self.dials: ssl.SSLContext
        """For links to other nodes."""
        self._timer: asyncio.TimerHandle | None = None
        self._warned_s = 0.0
        self._read()

    def path(self, name: str) -> str:
        """Where one of the files is."""
        return os.path.join(self.directory, name)

    def _read(self) -> None:
        """Take the files as they are now. Raises `SettingsError`, and changes nothing then."""
        stamp = self._stamp()
        try:
            with open(self.path(AUTHORITY), "rb") as file:
                authority = file.read()
            with open(self.path(CERTIFICATE), "rb") as file:
                found = certificates.describe(file.read())
            revoked: frozenset[str] = frozenset()
            if os.path.exists(self.path(REVOKED)):
                with open(self.path(REVOKED), "rb") as file:
                    revoked = certificates.revoked_in(file.read(), authority)
            made = [self._context(verify) for verify in (ssl.CERT_OPTIONAL, ssl.CERT_REQUIRED, ssl.CERT_NONE)]
            dials = self._context(ssl.CERT_REQUIRED, ssl.PROTOCOL_TLS_CLIENT)
        except (OSError, ssl.SSLError, ValueError) as error:
            reason = getattr(error, "strerror", None) or error
            if isinstance(error, FileNotFoundError):
                reason = f"there is no {os.path.basename(error.filename or '') or CERTIFICATE}"
            raise SettingsError(
                f"secrets: {self.directory} cannot be used: {reason}",
                "pass this node's node-N subdirectory of the directory that comity init created",
            ) from error
        if found.identity is None or found.identity.kind != NODE:
            raise SettingsError(f"secrets: {self.path(CERTIFICATE)} is not a node certificate")
        self.identity, self.ends_s, self.revoked = found.identity, found.ends.timestamp(), revoked
        self.clients, self.peers, self.admin = made
        self.dials = dials
        self._seen = stamp

    def _stamp(self) -> object:
        """What changes when a file does."""
        stamps = []
        for name in (AUTHORITY, CERTIFICATE, KEY, REVOKED):
            try:
                found = os.stat(self.path(name))
                stamps.append((found.st_mtime_ns, found.st_size, found.st_ino))
            except OSError:
                stamps.append((0, 0, 0))
        return stamps

    def _context(self, verify: ssl.VerifyMode, protocol: int = ssl.PROTOCOL_TLS_SERVER) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.check_hostname = False  # Who it is says the certificate itself, see `Identity`.
        context.verify_mode = verify
        context.load_cert_chain(self.path(CERTIFICATE), self.path(KEY))
        context.load_verify_locations(self.path(AUTHORITY))
        if os.path.exists(self.path(REVOKED)):
            context.load_verify_locations(self.path(REVOKED))
            context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
        if protocol == ssl.PROTOCOL_TLS_SERVER:
            context.num_tickets = 0  # Connections last long: nobody comes back to go on with one.
        return context

    # -- who is there

    def peer(self, connection: Any) -> Identity | None:
        """Who is at the other end of a transport, as the certificate says; None where none was shown."""
        found = connection.get_extra_info("peercert") or {}
        names = found.get("subjectAltName", ())
        return certificates.identity_in(value for kind, value in names if kind == "URI")

    def objection(self, connection: Any, node: int) -> str:
        """Why somebody at the other end of a transport cannot be that node, "" where he can."""
        who = self.peer(connection)
        if who is None:
            return "" if self.optional else f"node {node} presented no certificate of this cluster"
        wanted = Identity(self.identity.cluster, NODE, str(node))
        if who != wanted:
            return f"the certificate is for {who.kind} {who.name} of cluster {who.cluster!r}, not node {node}"
        return ""

    def user(self, connection: Any) -> bytes:
        """The user whom a client's certificate names, b"" where there is none."""
        who = self.peer(connection)
        is_one = who is not None and (who.cluster, who.kind) == (self.identity.cluster, USER)
        return who.name.encode() if who is not None and is_one else b""

    def is_revoked(self, connection: Any) -> bool:
        """Whether the certificate at the other end of a transport was revoked since it was shown."""
        found = connection.get_extra_info("peercert") or {}
        return found.get("serialNumber", "").lower().lstrip("0") in self.revoked

    # -- time

    def watch(self) -> None:
        """Look at the files now and then."""
        self._timer = asyncio.get_running_loop().call_later(LOOK_S, self._look)

    def _look(self) -> None:
        self.watch()
        self._warn(time.time())
        stamp = self._stamp()
        if stamp == self._seen:
            return
        try:
            self._read()
        except SettingsError as error:
            self._seen = stamp  # It is said once, and looked at again when they change again.
            self.note("certificates cannot be taken up; those of before are in use", reason=str(error))
            return
        self.note("certificates taken up", ends_s=int(self.ends_s), revoked=len(self.revoked))
        for changed in self.changed:
            changed()

    def _warn(self, now_s: float) -> None:
        if self.ends_s - now_s < SOON_S and now_s - self._warned_s > DAY_S:
            self._warned_s = now_s
            days = int((self.ends_s - now_s) // DAY_S)
            self.note("the certificate of this node ends soon: see comity certs renew", days=days)

    def close(self) -> None:
        """Look no more."""
        if self._timer is not None:
            self._timer.cancel()
