"""TLS contexts, built from the secrets directory that `comity init` creates for a node.

    ca.crt               the cluster's certificate authority
    node.crt, node.key   this node's certificate and private key
    revoked.crl          the certificate revocation list
    cluster.key          the secret for peer authentication
    users.acl            the users that a new cluster starts with

The certificate files are polled, so renewals and revocations take effect without a restart.
"""

import asyncio
import os
import ssl
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from comity.parsing import read_pem
from comity.server import certificates
from comity.server.certificates import NODE, USER, CertificatePair, Identity
from comity.server.errors import SettingsError
from comity.units import DAY_S

CA_CERTIFICATE_FILE, CERTIFICATE_FILE, PRIVATE_KEY_FILE, REVOCATION_LIST_FILE = (
    "ca.crt",
    "node.crt",
    "node.key",
    "revoked.crl",
)
CLUSTER_KEY_FILE, USERS_FILE = "cluster.key", "users.acl"
POLL_INTERVAL_S = 1.0
EXPIRY_WARNING_S = 21 * 86_400
"""A daily warning is logged when the certificate expires within this time."""
PENDING_SUFFIX = ".pending"
"""A renewal keeps the new certificate under this suffix while it replaces the private key."""


def certificate_in_use(certificate: Path) -> Path:
    """Return `certificate`, or the pending one if an unfinished renewal has already replaced the key."""
    pending = Path(f"{certificate}{PENDING_SUFFIX}")
    with suppress(OSError, ValueError):
        pair = CertificatePair(read_pem(pending), read_pem(certificate.with_suffix(".key")))
        if certificates.is_matching(pair):
            return pending
    return certificate


def certificate_issued_ms(connection: Any) -> int:
    """Return the Unix time, in whole seconds, at which the other end's certificate was issued."""
    valid_from_s = ssl.cert_time_to_seconds(connection.get_extra_info("peercert")["notBefore"])
    return int(valid_from_s + certificates.VALIDITY_BACKDATE.total_seconds()) * 1000


class Tls:
    """A node's TLS contexts and certificate checks.

    With `optional`, plaintext connections are accepted too, while a cluster migrates to TLS.
    """

    def __init__(self, directory: str, *, optional: bool, log_event: Callable[..., None]) -> None:
        self.directory = directory
        self.optional = optional
        self.log_event = log_event
        self.identity: Identity
        """The cluster and node that this node's certificate names."""
        self.expires_s = 0.0
        """The expiry time of this node's certificate, in Unix seconds."""
        self.revoked_serials: frozenset[str] = frozenset()
        """The serial numbers of revoked certificates."""
        self.on_reload: list[Callable[[], None]] = []
        """Callbacks that run after the certificates have been reloaded."""
        self._last_file_stamp: object = None
        self.client_port_context: ssl.SSLContext
        """The context for the Redis port, where a client certificate is optional."""
        self.peer_port_context: ssl.SSLContext
        """The context for the peer port, where a certificate is required."""
        self.admin_port_context: ssl.SSLContext
        """The context for the admin port, which requests no client certificate."""
        self.outgoing_context: ssl.SSLContext
        """The context for outgoing peer connections."""
        self._timer: asyncio.TimerHandle | None = None
        self._warned_s = 0.0
        """The Unix time of the last expiry warning."""
        self._load_certificates()

    def path(self, name: str) -> str:
        """Return the path of a file in the secrets directory."""
        return os.path.join(self.directory, name)

    def _certificate_path(self) -> Path:
        return certificate_in_use(Path(self.directory, CERTIFICATE_FILE))

    def _load_certificates(self) -> None:
        """Load the certificate files. On `SettingsError`, the previous ones stay in use."""
        stamp = self._file_stamp()
        try:
            authority = read_pem(self.path(CA_CERTIFICATE_FILE))
            found = certificates.describe(read_pem(self._certificate_path()))
            read_pem(self.path(PRIVATE_KEY_FILE))  # OpenSSL's own error would not name the cause.
            revoked: frozenset[str] = frozenset()
            if os.path.exists(self.path(REVOCATION_LIST_FILE)):
                revoked = certificates.revoked_serials_in(
                    read_pem(self.path(REVOCATION_LIST_FILE)), authority
                )
            made = [
                self._build_context(verify)
                for verify in (ssl.CERT_OPTIONAL, ssl.CERT_REQUIRED, ssl.CERT_NONE)
            ]
            dials = self._build_context(ssl.CERT_REQUIRED, ssl.PROTOCOL_TLS_CLIENT)
        except (OSError, ssl.SSLError, ValueError) as error:
            reason = getattr(error, "strerror", None) or error
            if isinstance(error, FileNotFoundError):
                reason = f"there is no {os.path.basename(error.filename or '') or CERTIFICATE_FILE}"
            raise SettingsError(
                f"secrets: {self.directory} cannot be used: {reason}",
                "pass this node's node-N subdirectory of the directory that comity init created",
            ) from error
        if found.identity is None or found.identity.kind != NODE:
            raise SettingsError(f"secrets: {self.path(CERTIFICATE_FILE)} is not a node certificate")
        self.identity, self.expires_s, self.revoked_serials = found.identity, found.ends.timestamp(), revoked
        self.client_port_context, self.peer_port_context, self.admin_port_context = made
        self.outgoing_context = dials
        self._last_file_stamp = stamp

    def _file_stamp(self) -> object:
        """Return a value that changes whenever a certificate file does."""
        stamps = []
        for name in (CA_CERTIFICATE_FILE, CERTIFICATE_FILE, PRIVATE_KEY_FILE, REVOCATION_LIST_FILE):
            try:
                found = os.stat(self.path(name))
                stamps.append((found.st_mtime_ns, found.st_size, found.st_ino))
            except OSError:
                stamps.append((0, 0, 0))
        return stamps

    def _build_context(
        self, verify: ssl.VerifyMode, protocol: int = ssl.PROTOCOL_TLS_SERVER
    ) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION  # So a write never has to wait for input.
        # The identity is checked by the certificate's URI instead; see `Identity`.
        context.check_hostname = False
        context.verify_mode = verify
        context.load_cert_chain(self._certificate_path(), self.path(PRIVATE_KEY_FILE))
        if protocol == ssl.PROTOCOL_TLS_SERVER:
            self._load_whole_chain(context)
        context.load_verify_locations(self.path(CA_CERTIFICATE_FILE))
        if os.path.exists(self.path(REVOCATION_LIST_FILE)):
            context.load_verify_locations(self.path(REVOCATION_LIST_FILE))
            context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
        if protocol == ssl.PROTOCOL_TLS_SERVER:
            context.num_tickets = 0  # Connections are long-lived, so session resumption is not needed.
        return context

    def _load_whole_chain(self, context: ssl.SSLContext) -> None:
        """Add the CA to a certificate that has no chain. Otherwise OpenSSL finds and verifies that same chain
        in every handshake. It reads chains only from files.
        """
        chain = read_pem(self._certificate_path()) + b"\n" + read_pem(self.path(CA_CERTIFICATE_FILE))
        if chain.count(b"-----BEGIN ") != 2:
            return
        with ExitStack() as stack:
            try:
                file = stack.enter_context(tempfile.NamedTemporaryFile(buffering=0))
                is_written = file.write(chain) == len(chain)
            except OSError:
                return  # There is no writable temporary directory.
            if is_written:
                context.load_cert_chain(file.name, self.path(PRIVATE_KEY_FILE))

    # -- identifying the other end

    def remote_identity(self, connection: Any) -> Identity | None:
        """Return the identity in the other end's certificate, or None if it presented none."""
        found = connection.get_extra_info("peercert") or {}
        names = found.get("subjectAltName", ())
        return certificates.identity_in(value for kind, value in names if kind == "URI")

    def verify_node(self, connection: Any, node: int) -> str:
        """Check that the certificate on a connection belongs to node `node`. Return an error message, or "".

        With `optional`, a connection without a certificate identity passes.
        """
        identity = self.remote_identity(connection)
        if identity is None:
            return "" if self.optional else f"node {node} presented no certificate of this cluster"
        wanted = Identity(self.identity.cluster, NODE, str(node))
        if identity != wanted:
            return (
                f"the certificate is for {identity.kind} {identity.name} of cluster {identity.cluster!r}, "
                f"not node {node}"
            )
        return ""

    def certificate_user(self, connection: Any) -> bytes:
        """Return the user that a client's certificate names, or b"" if there is none."""
        identity = self.remote_identity(connection)
        is_one = identity is not None and (identity.cluster, identity.kind) == (self.identity.cluster, USER)
        return identity.name.encode() if identity is not None and is_one else b""

    def is_revoked(self, connection: Any) -> bool:
        """Return True if the other end's certificate is in the current revocation list."""
        found = connection.get_extra_info("peercert") or {}
        return found.get("serialNumber", "").lower().lstrip("0") in self.revoked_serials

    # -- reloading

    def watch(self) -> None:
        """Start polling the certificate files for changes."""
        self._timer = asyncio.get_running_loop().call_later(POLL_INTERVAL_S, self._poll)

    def _poll(self) -> None:
        self.watch()
        self._warn_if_expiring(time.time())
        stamp = self._file_stamp()
        if stamp == self._last_file_stamp:
            return
        try:
            self._load_certificates()
        except SettingsError as error:
            self._last_file_stamp = stamp  # Log the error once, and retry when the files change again.
            self.log_event("certificates cannot be taken up; those of before are in use", reason=str(error))
            return
        self.log_event("certificates taken up", ends_s=int(self.expires_s), revoked=len(self.revoked_serials))
        for changed in self.on_reload:
            changed()

    def _warn_if_expiring(self, now_s: float) -> None:
        if self.expires_s - now_s < EXPIRY_WARNING_S and now_s - self._warned_s > DAY_S:
            self._warned_s = now_s
            days = int((self.expires_s - now_s) // DAY_S)
            self.log_event("the certificate of this node ends soon: see comity certs renew", days=days)

    def close(self) -> None:
        """Stop polling."""
        if self._timer is not None:
            self._timer.cancel()
