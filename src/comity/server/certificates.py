"""A cluster's certificate authority (CA), and the node and user certificates that it signs.

The identity is a URI in the subject alternative name: `comity://CLUSTER/node/3` or
`comity://CLUSTER/user/ann`. Host names are included too, for clients that verify them.

Go rejects a whole certificate if the host of such a URI is not like a domain name. Any other cluster name
therefore goes in the path: `comity:///prod%20eu/node/3`.
"""

import ipaddress
import re
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from typing import NamedTuple
from urllib.parse import quote, unquote

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

NODE, USER = "node", "user"
AUTHORITY_VALIDITY_DAYS = 3650
DEFAULT_VALIDITY_DAYS = 365
VALIDITY_BACKDATE = timedelta(minutes=5)
"""Certificates are valid from this long before their creation, to tolerate clock skew."""
MAX_COMMON_NAME_BYTES = 64
_URI_HOST = re.compile(r"[\w~-]+(?:\.[\w~-]+)*", re.ASCII)
# A name has at most 253 characters, and one of only digits and dots is a mistyped address.
_DNS_NAME = re.compile(r"(?=.{1,253}\.?$)(?![\d.]+$)(?:\*\.)?[\w-]{1,63}(?:\.[\w-]{1,63})*\.?", re.ASCII)


class CertificatePair(NamedTuple):
    """A certificate and its private key, in PEM."""

    certificate: bytes
    key: bytes


class Identity(NamedTuple):
    """The subject of a certificate. `kind` is `NODE` or `USER`."""

    cluster: str
    kind: str
    name: str


def create_authority(cluster: str, now: datetime) -> CertificatePair:
    """Create a self-signed CA for a cluster."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = _common_name(f"comity cluster {cluster}")
    builder = _new_builder(name, name, key, now, AUTHORITY_VALIDITY_DAYS)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(_usage(signs=True), critical=True)
    builder = builder.add_extension(
        x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False
    )
    return _signed(builder, key, key)


def issue(
    by: CertificatePair,
    identity: Identity,
    now: datetime,
    days: int = DEFAULT_VALIDITY_DAYS,
    hosts: Sequence[str] = (),
    portable: bool = True,
    serial: str = "",
) -> CertificatePair:
    """Issue a certificate for `identity`, signed by the CA `by`.

    `hosts` are a node's DNS names and addresses. For `portable`, see `identity_uri`. `serial`, in hex,
    replaces a random serial number.
    """
    issuer, issuer_key = x509.load_pem_x509_certificate(by.certificate), _load_private_key(by.key)
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _common_name(f"{identity.kind} {identity.name}")
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(identity_uri(identity, portable))]
    names += [_host(host) for host in dict.fromkeys(hosts)]
    uses = [
        ExtendedKeyUsageOID.CLIENT_AUTH,
        *([ExtendedKeyUsageOID.SERVER_AUTH] if identity.kind == NODE else []),
    ]
    builder = _new_builder(subject, issuer.subject, key, now, days, serial)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(_usage(signs=False), critical=True)
    builder = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
    builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    builder = builder.add_extension(
        x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()), critical=False
    )
    return _signed(builder, issuer_key, key)


def _common_name(text: str) -> x509.Name:
    short = text.encode()[:MAX_COMMON_NAME_BYTES].decode(errors="ignore")
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, short)])


def _new_builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    now: datetime,
    days: int,
    serial: str = "",
) -> x509.CertificateBuilder:
    builder = x509.CertificateBuilder().subject_name(subject).issuer_name(issuer).public_key(key.public_key())
    builder = builder.serial_number(int(serial, 16) if serial else x509.random_serial_number())
    return builder.not_valid_before(now - VALIDITY_BACKDATE).not_valid_after(now + timedelta(days=days))


def _usage(*, signs: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs,
        key_cert_sign=signs,
        crl_sign=signs,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _signed(
    builder: x509.CertificateBuilder, by: ec.EllipticCurvePrivateKey, key: ec.EllipticCurvePrivateKey
) -> CertificatePair:
    certificate = builder.sign(by, hashes.SHA256())
    secret = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return CertificatePair(certificate.public_bytes(serialization.Encoding.PEM), secret)


def _load_private_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    key = serialization.load_pem_private_key(pem, None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ValueError("the CA key is not of the type that comity init generates")
    return key


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host.strip("[]")))
    except ValueError:
        return x509.DNSName(host if host.isascii() else host.encode("idna").decode())


def check_host(host: str) -> None:
    """Raise `ValueError` unless `host` is an IP address or a DNS name that a client can match."""
    try:
        name = _host(host)
        if isinstance(name, x509.IPAddress) or _DNS_NAME.fullmatch(name.value):
            return
    except ValueError:
        pass
    raise ValueError(f"{host!r} is not a host name or an IP address; write it without a scheme or a port")


# -- identities


def identity_uri(identity: Identity, portable: bool = True) -> str:
    """Return the `comity://` URI for an identity.

    Without `portable`, the cluster name is always the URI's host, which is all that earlier releases read.
    """
    in_path = portable and identity.cluster and not _URI_HOST.fullmatch(identity.cluster)
    return ("comity:///" if in_path else "comity://") + "/".join(quote(part, safe="") for part in identity)


def identity_in(addresses: Iterable[str]) -> Identity | None:
    """Return the identity in a certificate's URIs, or None if it has no `comity://` URI."""
    for address in addresses:
        parts = address.removeprefix("comity://").split("/")
        if address.startswith("comity://") and len(parts) >= 3 and parts[:-3] in ([], [""]):
            return Identity(*map(unquote, parts[-3:]))
    return None


class CertificateInfo(NamedTuple):
    """A certificate's identity, its serial number in hex, and its expiry time (`ends`)."""

    identity: Identity | None
    serial: str
    ends: datetime


def describe(certificate: bytes) -> CertificateInfo:
    """Parse a PEM certificate. Raises `ValueError` if it is invalid."""
    found = x509.load_pem_x509_certificate(certificate)
    try:
        names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        identity = identity_in(names.get_values_for_type(x509.UniformResourceIdentifier))
    except x509.ExtensionNotFound:
        identity = None
    return CertificateInfo(identity, f"{found.serial_number:x}", found.not_valid_after_utc)


# -- revocation


def is_matching(pair: CertificatePair) -> bool:
    """Return whether a certificate is for this private key. Raises `ValueError` if either is invalid."""
    certified = x509.load_pem_x509_certificate(pair.certificate).public_key()
    return certified == _load_private_key(pair.key).public_key()


def revoke(by: CertificatePair, serials: Iterable[str], now: datetime) -> bytes:
    """Return a certificate revocation list (CRL) with these serial numbers, signed by the CA, in PEM."""
    issuer = x509.load_pem_x509_certificate(by.certificate)
    builder = x509.CertificateRevocationListBuilder().issuer_name(issuer.subject)
    builder = builder.last_update(now - VALIDITY_BACKDATE).next_update(
        now + timedelta(days=AUTHORITY_VALIDITY_DAYS)
    )
    for serial in sorted(set(serials)):
        entry = (
            x509.RevokedCertificateBuilder()
            .serial_number(int(serial, 16))
            .revocation_date(now - VALIDITY_BACKDATE)
        )
        builder = builder.add_revoked_certificate(entry.build())
    return builder.sign(_load_private_key(by.key), hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def is_signed_by(crl: x509.CertificateRevocationList, authority: x509.Certificate) -> bool:
    """Return whether a CA has signed a CRL."""
    key = authority.public_key()
    try:
        return isinstance(key, ec.EllipticCurvePublicKey) and crl.is_signature_valid(key)
    except InvalidSignature:
        return False


def revoked_serials_in(crl: bytes, authority_certificate: bytes) -> frozenset[str]:
    """Return the serial numbers in a CRL. Raises `ValueError` unless this CA signed it."""
    found = x509.load_pem_x509_crl(crl)
    if not is_signed_by(found, x509.load_pem_x509_certificate(authority_certificate)):
        raise ValueError("the certificate revocation list is not signed by this cluster's CA")
    return frozenset(f"{entry.serial_number:x}" for entry in found)
