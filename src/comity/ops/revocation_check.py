"""Checks that every node rejects revoked certificates, by presenting it their serial numbers."""

import socket
import ssl
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from tempfile import NamedTemporaryFile

from comity.ops.errors import CommandError
from comity.ops.node_status import STATUS_TIMEOUT_S, NoNodeReachableError, query_members
from comity.parsing.addresses import host_in
from comity.server import certificates, tls
from comity.server.pki_dir import PkiDirectory
from comity.system.polling import attempts

RELOAD_WAIT_S = 3 * tls.POLL_INTERVAL_S
_PROBE = "probe"
"""The kind of identity that is presented. It logs in as no user."""


def require_rejected(pki: PkiDirectory, serials: Sequence[str], url: str) -> None:
    """Raise `CommandError` unless each member of the cluster at `url` rejects these certificates. A member
    that has only revoked certificates itself is left out.
    """
    advice = (
        f"copy {pki.path / tls.REVOCATION_LIST_FILE} to the secrets directory of each node, or run its "
        "install.sh; then repeat this command"
    )
    try:
        members = query_members(url)
    except (ValueError, NoNodeReachableError) as error:
        raise CommandError(
            f"the nodes may still accept it, and cannot be checked: {error}\n{advice}", 1
        ) from None
    nodes = [each for each in pki.issued if each.kind == certificates.NODE]
    expelled = {each.name for each in nodes} - {each.name for each in nodes if not each.revoked}
    addresses = {each.node: each.redis for each in members if str(each.node) not in expelled}
    probes = [_context(pki, each) for each in serials]
    for _ in attempts(RELOAD_WAIT_S, tls.POLL_INTERVAL_S / 4):
        problems = {
            node: text for node, at in addresses.items() if (text := _problem(at, _context(pki), probes))
        }
        if not problems:
            break
        addresses = {node: addresses[node] for node in problems}
    else:
        raise CommandError("".join(f"node {node} {text}\n" for node, text in problems.items()) + advice, 1)


def _context(pki: PkiDirectory, serial: str = "") -> ssl.SSLContext:
    """Return a context with a client certificate that has this serial number, or else a new one."""
    context = ssl.create_default_context(cafile=Path(pki.path, tls.CA_CERTIFICATE_FILE))
    context.check_hostname = False
    context.maximum_version = ssl.TLSVersion.TLSv1_2  # In TLS 1.3, a rejection comes after the handshake.
    identity = certificates.Identity(pki.cluster, _PROBE, "revocation")
    with NamedTemporaryFile(buffering=0) as file:
        file.write(b"".join(certificates.issue(pki.authority, identity, datetime.now(UTC), 1, serial=serial)))
        context.load_cert_chain(file.name)
    return context


def _problem(address: str, valid: ssl.SSLContext, probes: Sequence[ssl.SSLContext]) -> str:
    """A failed handshake counts as a rejection only between two that succeed with a valid certificate."""
    if not address:
        return "cannot be checked: it has no Redis address"
    if not (error := _handshake_error(address, valid)):
        errors = [_handshake_error(address, each) for each in probes]
        if not all(errors):
            return "still accepts the certificate"
        timeouts = (each for each in errors if isinstance(each, TimeoutError))
        error = next(timeouts, None) or _handshake_error(address, valid)
    return f"cannot be checked: {error}" if error else ""


def _handshake_error(address: str, context: ssl.SSLContext) -> OSError | None:
    target = host_in(address), int(address.rpartition(":")[2])
    try:
        with socket.create_connection(target, STATUS_TIMEOUT_S) as plain, context.wrap_socket(plain):
            return None
    except OSError as error:
        return error
