"""Loads a PKI directory's description, with the changes of tools that keep none: `comity init`,
`comity certs` and earlier releases. Nothing else derives members or backups from the directory's files.
"""

import hashlib
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from comity.ops.deploy.description import DESCRIPTION_FILE, Backup, Description, Member, decode
from comity.ops.deploy.plan import refuse
from comity.ops.hosts import backup
from comity.ops.hosts.nodes import current_hosts, instance_of
from comity.security.redaction import redact_url
from comity.server.certificates import NODE
from comity.server.pki_dir import PkiDirectory

INTENTION_FILE = "intention.json"
"""The task that has begun and not finished, and its steps."""
UNFINISHED_FILE = "installing"
"""Lists the nodes that have started, until the cluster works. The hosts cannot tell: a node that has lost its
disk looks like one that was never installed, and must not start under its old ID.
"""


class Intention(msgspec.Struct):
    """The contents of `INTENTION_FILE`."""

    task: str
    steps: list[str]


def unfinished_task(directory: Path) -> str:
    """Return the name of the task in `INTENTION_FILE`, or ""."""
    with suppress(FileNotFoundError, ValueError):
        return msgspec.json.decode((directory / INTENTION_FILE).read_bytes(), type=Intention).task
    return ""


def public_url(target: str) -> str:
    """Return a backup's URL as the description has it."""
    return (
        redact_url(target) if "@" in target.partition("://")[2].partition("/")[0] or "?" in target else target
    )


def load(pki: PkiDirectory, per_host: int, backup_host: str) -> Description:
    """Return the description. What is adopted makes no new version, so any newer copy prevails over it."""
    file, task = pki.path / DESCRIPTION_FILE, ""
    if file.exists():
        try:
            found = decode(file.read_bytes())
        except ValueError as error:
            refuse(f"{file} is damaged: {error}; delete it to use the hosts' copies", 2)
        task = unfinished_task(pki.path)  # The other files may have what it attempted.
        has_backup = bool(found.backups) and task not in ("install", "restore")
    else:
        authority = hashlib.sha256(pki.authority.certificate.strip()).hexdigest()
        found = Description(authority=authority, cluster_id=authority[:32])
        has_backup = not (pki.path / UNFINISHED_FILE).exists()
    target = public_url(backup.target_of(pki.path))
    if has_backup and target and (found.backup is None or found.backup.target != target):
        present = Backup(target, backup_host)
        found = replace(found, backups=(*(each for each in found.backups if each != present), present))
    return found if task else replace(found, members=_members(found, pki, per_host))


def _members(found: Description, pki: PkiDirectory, per_host: int) -> tuple[Member, ...]:
    """Add the nodes that have been given a certificate since, and drop those that have lost theirs."""
    before, now = (
        {int(each.name) for each in issued if each.kind == NODE and not each.revoked}
        for issued in (found.certificates, pki.issued)
    )
    places = {(each.address, instance_of(each.id, per_host)): each for each in found.servers}
    for node, address in current_hosts(pki).items():
        if node not in before:
            place = address, instance_of(node, per_host)
            new = Member(node, address, is_unconfirmed=bool(found.members))
            places[place] = replace(places.get(place, new), id=node)
    members = {each.id: each for each in places.values()}
    members |= {each.id: each for each in found.members if each.is_gateway}
    return tuple(sorted((at for at in members.values() if at.id not in before - now), key=lambda at: at.id))
