"""Keeps a login from reaching a stranger, or a node whose certificate is revoked.

A cluster's own CA identifies nodes by ID, so they may be reached at any address. But redis-py also trusts the
system's authorities, which sign certificates for anyone, and it reads no revocation list. `Login` adds these
checks to each connection.
"""

import socket
import ssl
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import redis
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from comity.client.server_check import ServerCheck
from comity.parsing import read_pem
from comity.server.certificates import NODE, identity_in, is_signed_by
from comity.server.tls import REVOCATION_LIST_FILE

HANDSHAKE_TIMEOUT_S = 5.0


class RevocationList(NamedTuple):
    """A certificate revocation list and its file."""

    path: Path
    entries: x509.CertificateRevocationList


def revocation_list(ca: str) -> RevocationList | None:
    """Return the newest list that a CA has signed, of revoked.crl and NAME.crl beside its file NAME.crt. A
    directory may have the files of several clusters. Raises `ValueError` if a list cannot be read.
    """
    found = []
    for path in filter(Path.exists, (Path(ca).with_name(REVOCATION_LIST_FILE), Path(ca).with_suffix(".crl"))):
        try:
            entries = x509.load_pem_x509_crl(read_pem(path))
        except (OSError, ValueError) as error:
            raise ValueError(
                f"cannot read the revocation list {path}; copy it from the CA's directory"
            ) from error
        if any(is_signed_by(entries, each) for each in _authorities(ca)):
            found.append(RevocationList(path, entries))
    return max(found, key=lambda each: (each.entries.last_update_utc, len(each.entries)), default=None)


def context_of(ca: str) -> ssl.SSLContext:
    """Return a client context that trusts only this CA, with its revocation list."""
    context = ssl.create_default_context(cafile=ca)
    if found := revocation_list(ca):
        context.load_verify_locations(found.path)
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    return context


def server_check(ca: str) -> ServerCheck:
    """Return the `redis_connect_func` that rejects the certificates that a CA has revoked, and those of
    other authorities. It reads the files for each connection, as they may change.
    """
    return ServerCheck(partial(_verify, ca))


def is_node(certificate: Any) -> bool:
    """Return whether a result of `getpeercert` names a comity node."""
    names = (certificate or {}).get("subjectAltName", ())
    identity = identity_in(value for kind, value in names if kind == "URI")
    return identity is not None and identity.kind == NODE


def _authorities(ca: str) -> list[x509.Certificate]:
    return x509.load_pem_x509_certificates(Path(ca).read_bytes())


def _verify(ca: str, presented: bytes, host: str, port: int) -> None:
    try:
        certificate, revoked = x509.load_der_x509_certificate(presented), revocation_list(ca)
        is_trusted = _is_issued_by(certificate, ca) or presented == _chained(ca, host, port)
    except (OSError, ValueError) as error:
        raise redis.ConnectionError(f"cannot check the server's certificate: {error}") from None
    if not is_trusted:
        raise redis.ConnectionError(
            f"the server's certificate is not from {ca}; if it is from a public authority, name no CA, or "
            "add ?ssl_ca_certs=FILE with that authority to its URL"
        )
    if revoked and any(each.serial_number == certificate.serial_number for each in revoked.entries):
        raise redis.ConnectionError(f"certificate revoked in {revoked.path}")


def _is_issued_by(certificate: x509.Certificate, ca: str) -> bool:
    for authority in _authorities(ca):
        with suppress(ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
            certificate.verify_directly_issued_by(authority)
            return True
    return False


def _chained(ca: str, host: str, port: int) -> bytes | None:
    """Return the server's certificate if the CA alone verifies it through intermediates, as for a proxy."""
    context = ssl.create_default_context(cafile=ca)
    context.check_hostname = False
    try:
        with (
            socket.create_connection((host, port), HANDSHAKE_TIMEOUT_S) as plain,
            context.wrap_socket(plain, server_hostname=host) as secure,
        ):
            return secure.getpeercert(binary_form=True)
    except OSError:
        return None
