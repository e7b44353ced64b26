"""What a deployment should be, and the rule by which two copies of that become one."""

import hashlib
from collections.abc import Collection, Iterable
from typing import Any

import msgspec
from msgspec.structs import replace

from comity.server.pki_dir import IssuedCertificate

DESCRIPTION_FILE = "deployment.json"
"""Its name in the PKI directory, and among the secrets of each service."""


class Member(msgspec.Struct, frozen=True):
    """A server or a gateway. `login` is the SSH destination of its host."""

    id: int
    address: str
    login: str = ""
    settings: dict[str, Any] | None = None
    """The operator's settings as `own_settings` records them, or None if they have never been read."""
    is_gateway: bool = False
    is_unconfirmed: bool = False
    """Whether it got its certificate by hand, and no task has asked a leader for its role since."""


class Backup(msgspec.Struct, frozen=True):
    """A backup's URL without credentials, and the SSH destination of its host if that is known."""

    target: str
    host: str = ""


class Description(msgspec.Struct, frozen=True, kw_only=True):
    """What tasks have seen of a cluster. It has no secret, and nothing that a task has only attempted."""

    authority: str = ""
    """The SHA-256 digest of the CA's certificate."""
    cluster_id: str = ""
    """Differs between a cluster and each one that is restored from it."""
    founded_s: int = 0
    """The Unix time of the restore that created the cluster, or 0. It exceeds that of its predecessor."""
    is_restoring: bool = False
    """Whether the restored cluster still lacks a backup of its own, and perhaps some of its members."""
    members: tuple[Member, ...] = ()
    backups: tuple[Backup, ...] = ()
    """The present one is last."""
    certificates: tuple[IssuedCertificate, ...] = ()
    """These tell an outdated directory which node IDs are used, and what is revoked."""
    etcd_port: int | msgspec.UnsetType = msgspec.UNSET
    """The port of the etcd front on each server's host. It is left out if unset, and so of the digests."""
    revisions: tuple[str, ...] = ()
    """The digests of this version and of all that it includes."""

    @property
    def backup(self) -> Backup | None:
        """The present backup."""
        return self.backups[-1] if self.backups else None

    @property
    def servers(self) -> tuple[Member, ...]:
        """The members that vote, or that a task is adding to vote."""
        return tuple(each for each in self.members if not each.is_gateway)

    @property
    def front_port(self) -> int:
        """The port of the etcd fronts, or 0 if the cluster has none."""
        return 0 if self.etcd_port is msgspec.UNSET else self.etcd_port

    def includes(self, other: Description) -> bool:
        """Return whether this is `other`, or a later version of it."""
        return set(other.revisions) <= set(self.revisions)

    def changed(self, **fields: Any) -> Description:
        """Return the version with these values. It is a new one unless the last revision has them all."""
        new = replace(self, **fields)
        if new.revisions[-1:] == (_digest(replace(new, revisions=new.revisions[:-1])),):
            return new
        return replace(new, revisions=(*new.revisions, _digest(new)))

    def with_gateways(self, nodes: Collection[int]) -> Description:
        """Return the version in which these members are gateways too."""
        members = (replace(each, is_gateway=True) if each.id in nodes else each for each in self.members)
        return self.changed(members=tuple(members))

    def with_backup(self, backup: Backup) -> Description:
        """Return the version in which this is the present backup."""
        past = (each for each in self.backups if each not in (backup, Backup(backup.target)))
        return self.changed(backups=(*past, backup))


def _digest(description: Description) -> str:
    return hashlib.sha256(encode(description)).hexdigest()[:16]


def merge(one: Description, other: Description) -> Description:
    """Return the copy that includes the other. If they have diverged, that of the later cluster prevails, or
    else the one with more changes. It gains the other's certificates, revocations and past backups.
    """
    older, newer = sorted((one, other), key=lambda at: (at.founded_s, len(at.revisions), at.revisions))
    if newer.includes(older):
        return newer
    return newer.changed(
        backups=(*(each for each in older.backups if each not in newer.backups), *newer.backups),
        certificates=merge_certificates(newer.certificates, older.certificates),
        revisions=tuple(dict.fromkeys((*older.revisions, *newer.revisions))),
    )


def merge_certificates(
    first: Iterable[IssuedCertificate], second: Iterable[IssuedCertificate]
) -> tuple[IssuedCertificate, ...]:
    """Return each certificate once, and as revoked if either side has revoked it."""
    found = {each.serial: each for each in first}
    found |= {each.serial: each for each in second if each.revoked or each.serial not in found}
    return tuple(found.values())


def encode(description: Description) -> bytes:
    """Return the description as JSON."""
    return msgspec.json.format(msgspec.json.encode(description)) + b"\n"


def decode(data: bytes) -> Description:
    """Parse the result of `encode`. Raises `ValueError`."""
    return msgspec.json.decode(data, type=Description)
