"""Brings a node's folder up to date before its installer runs: certificate, settings and master key."""

import hashlib
import secrets
import shlex
import tomllib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from comity.ops.deploy import own_settings
from comity.ops.deploy.host import Host
from comity.ops.hosts.layout import Service
from comity.ops.hosts.nodes import MASTER_KEY_FILE, create_secret, write_node_folder, write_node_installer
from comity.server import certificates
from comity.server.pki_dir import IssuedCertificate, PkiDirectory
from comity.server.tls import CERTIFICATE_FILE
from comity.system.files import make_directory, replace_file

NEXT_KEY_FILE = "next-master.key"
"""The master key for the new hosts of one task. It outlasts an interrupted restore, whose data needs it."""
NEWER_KEY_FILE = "newer-master.key"
"""The installer prefers it to a folder's `MASTER_KEY_FILE`. That one never changes, because the restore of an
earlier release needs it to be the directory's key.
"""
SETTINGS_FILE = "comity.toml"


def latest_certificate(pki: PkiDirectory, node: int) -> IssuedCertificate | None:
    """Return the record of a node's latest certificate that is not revoked."""
    valid = (each for each in reversed(pki.issued) if each.kind == certificates.NODE and not each.revoked)
    return next((each for each in valid if each.name == str(node)), None)


def serial_in(certificate: bytes) -> str:
    """Return a certificate's serial number, or "" if it is damaged."""
    try:
        return certificates.describe(certificate).serial
    except ValueError:
        return ""


def complete(pki: PkiDirectory, node: int, folder: Path) -> None:
    """Write this release's installer. If another copy of the directory has issued the node's latest
    certificate, this one lacks its private key, and issues a further one.
    """
    latest, file = latest_certificate(pki, node), folder / CERTIFICATE_FILE
    if latest and not (file.exists() and serial_in(file.read_bytes()) == latest.serial):
        pki.issue_node(node, latest.hosts)
    if (folder / SETTINGS_FILE).exists():
        write_node_installer(pki, node)
    else:
        write_node_folder(pki, node)


def has_key_source(host: Host, source: str) -> bool:
    """Return whether a host has the file or the program that an `encryption_key` names."""
    kind, _, rest = source.partition(":")
    if kind == "command":
        with suppress(ValueError, IndexError):
            return host.has_program(shlex.split(rest)[0])
    return kind == "file" and bool(host.read(rest))


def next_key(directory: Path, others: Iterable[tuple[Host, Service]]) -> str:
    """Return the master key that all `others` use now, or else a new one. Never take that of the directory,
    which a rotation on the hosts may have retired.
    """
    if not (file := directory / NEXT_KEY_FILE).exists():
        keys = {_key_in_use(host, text) for host, service in others if (text := host.read(service.settings))}
        if len(keys) == 1 and (key := keys.pop()):
            replace_file(file, f"{key}\n".encode())
    return create_secret(file)


def gateway_key(folder: Path) -> str:
    """Return a master key that no server has: that of the gateway's folder, which is created if need be. A
    folder of `comity certs issue` has the servers' key, and the result is then a new one.
    """
    make_directory(folder, 0o700)
    own, shared = create_secret(folder / MASTER_KEY_FILE), folder.parent / MASTER_KEY_FILE
    return own if shared.exists() and own != shared.read_text().strip() else secrets.token_hex(32)


def _key_in_use(host: Host, settings: str) -> str:
    with suppress(tomllib.TOMLDecodeError):
        kind, _, path = str(tomllib.loads(settings).get("encryption_key")).partition(":")
        if kind == "file":
            return host.read(path).strip()
    return ""


def equip(pki: PkiDirectory, node: int, folder: Path, settings: Mapping[str, Any], key: str) -> None:
    """Give the folder these further settings, and this master key. Old data may need its former key."""
    write_node_folder(pki, node)
    generated = tomllib.loads((folder / SETTINGS_FILE).read_text())
    replace_file(folder / SETTINGS_FILE, own_settings.to_toml({**generated, **settings}).encode())
    newer = folder / NEWER_KEY_FILE
    former = (newer if newer.exists() else folder / MASTER_KEY_FILE).read_bytes()
    if former.strip() != key.encode():
        if newer.exists():
            replace_file(folder / f"former-{hashlib.sha256(former).hexdigest()[:8]}.key", former)
        replace_file(newer, f"{key}\n".encode())
