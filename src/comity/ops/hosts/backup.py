"""Writes the folder that installs the continuous backup. It has none of the nodes' keys."""

import hashlib
import os
import re
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

from comity.backup.targets import local_path_of
from comity.ops.hosts.layout import BACKUP_SERVICE, MAX_NODES_PER_HOST, Instance
from comity.ops.hosts.nodes import create_secret, current_hosts, instance_of, nodes_per_host
from comity.ops.hosts.rendering import environment_value, template, unit_path, write_installer
from comity.parsing.addresses import join_address
from comity.security.passwords import argon2_hash
from comity.server.pki_dir import PkiDirectory
from comity.server.tls import CA_CERTIFICATE_FILE, REVOCATION_LIST_FILE
from comity.system.files import hand_over, make_directory, replace_file

FOLDER, USER = "backup", "backup"
RULES = ("%R~*", "+comity.backup", "+config", "+ping")
_HIDDEN = ("/home", "/root", "/run", "/dev", "/proc", "/sys", "/etc", "/tmp", "/var/tmp", "/var/lib/comity")  # noqa: S108
"""The directories that the service cannot see, that hold its key, or whose contents do not last."""


def archive_directory(target: str) -> str:
    """Check a backup's URL, and return its directory, or "" for a bucket. Raises `BackupError` or
    `ValueError`.
    """
    path = local_path_of(target)
    if not f"{target}{path}".isprintable():
        raise ValueError("--backup must have only printable characters")
    if path is None:
        if not urlsplit(target).hostname:
            raise ValueError("--backup must name a bucket, as in s3://BUCKET/PREFIX")
        return ""
    if path.root != "/" or not path.name or os.pardir in path.parts or any(map(path.is_relative_to, _HIDDEN)):
        raise ValueError(
            f"the backup service cannot use {path}; name an absolute directory outside {', '.join(_HIDDEN)}"
        )
    for data in (Instance(offset).service.data for offset in range(MAX_NODES_PER_HOST)):
        if path.is_relative_to(data):
            raise ValueError(f"the backup service cannot use {path}, because {data} is for a node's data")
    return str(path)


def target_of(directory: Path) -> str:
    """Return the target in a PKI directory's backup folder, or "" if it has no such folder."""
    file = directory / FOLDER / "backup.env"
    return target_in(file.read_text()) if file.exists() else ""


def is_same_target(one: str, other: str) -> bool:
    """Return whether two URLs differ at most in how they are spelled."""
    return unquote(one).rstrip("/") == unquote(other).rstrip("/")


def target_in(settings: str) -> str:
    """Return the target in the text of a backup.env, or ""."""
    found = re.search(r'^BACKUP_URL="(.*)"$', settings, re.MULTILINE)
    return re.sub(r"\\(.)", r"\1", found[1]) if found else ""


def password_file(directory: Path) -> Path:
    """Return the file in a PKI directory that has the backup user's password."""
    return directory / FOLDER / "password"


def initial_user(directory: Path) -> str:
    """Return the backup user's line for users.acl."""
    return f"user {USER} on {argon2_hash(_password(directory))} {' '.join(RULES)}\n"


def _password(directory: Path) -> str:
    make_directory(directory / FOLDER, 0o700)
    hand_over(directory / FOLDER, directory)
    return create_secret(password_file(directory))


def _revisions(file: Path, contents: str, superseded: str) -> str:
    """Return a comment for each version of the folder, up to the one with these contents.

    The installer refuses a folder that lacks a revision of the host's file. Unlike a date, this needs no
    clock, and also detects an outdated copy that has since been changed.
    """
    lines = file.read_text(errors="replace").splitlines() if file.exists() else []
    revisions = [at for at in dict.fromkeys(lines + superseded.splitlines()) if at.startswith("# revision ")]
    digest = hashlib.sha256(contents.encode()).hexdigest()[:16]
    if not revisions or not revisions[-1].endswith(digest):
        revisions.append(f"# revision {len(revisions) + 1}-{digest}")
    return "".join(f"{line}\n" for line in revisions)


def write_backup_folder(
    pki: PkiDirectory, target: str, hosts: Mapping[int, str] | None = None, superseded: str = ""
) -> None:
    """Write the folder for this target. An existing one keeps its key and password.

    `hosts` defaults to the nodes with certificates. `superseded` is a host's backup.env that it may replace.
    """
    archive, folder = archive_directory(target), pki.path / FOLDER
    per_host, hosts = nodes_per_host(pki.path), hosts or current_hosts(pki)
    nodes = ",".join(join_address(at, instance_of(node, per_host).ports.redis) for node, at in hosts.items())
    if not nodes:
        raise ValueError(f"no node certificate in {pki.path} names an address that the backup can connect to")
    variables = {
        "COMITY_URL": f"rediss://{USER}:{quote(_password(pki.path), safe='')}@{nodes}",
        "COMITY_CA": f"{BACKUP_SERVICE.secrets}/{CA_CERTIFICATE_FILE}",
        "BACKUP_URL": target,
        "BACKUP_KEY_OPTION": f"--encryption-key=file:{BACKUP_SERVICE.secrets}/backup.key",
    }
    settings = "".join(f"{name}={environment_value(value)}\n" for name, value in variables.items())
    unit = template("comity-backup.service")
    if archive:
        unit = unit.replace("\n\n[Service]", f"\nRequiresMountsFor={unit_path(archive)}\n\n[Service]")
        unit = unit.replace("\nStateDirectory=", f"\nReadWritePaths={unit_path(archive)}\nStateDirectory=")
    create_secret(folder / "backup.key")
    replace_file(folder / CA_CERTIFICATE_FILE, pki.authority.certificate)
    if (pki.path / REVOCATION_LIST_FILE).exists():
        replace_file(folder / REVOCATION_LIST_FILE, (pki.path / REVOCATION_LIST_FILE).read_bytes())
    replace_file(folder / "comity-backup.service", unit.encode())
    write_installer(folder, BACKUP_SERVICE, "backup", archive=archive)
    file = folder / "backup.env"  # Last, so that only a complete folder has the new revision.
    replace_file(file, (settings + _revisions(file, settings + unit, superseded)).encode())
