"""Reads and writes small objects in a backup's target, through a host that can reach it.

The host only moves bytes, so it may run any release. This machine encrypts and authenticates them.
"""

import base64
import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from comity.backup.archive import Archive
from comity.backup.errors import TargetError
from comity.backup.lineage import restored_folders
from comity.backup.targets import local_path_of
from comity.ops.deploy import agent
from comity.ops.deploy.host import Host, HostError
from comity.ops.deploy.remote.agent_program import parse_environment
from comity.ops.deploy.target_check import redacted
from comity.ops.errors import CommandError
from comity.ops.hosts import backup
from comity.server.encryption import load_master_key
from comity.server.errors import SettingsError


class Listing(msgspec.Struct, frozen=True, kw_only=True):
    """What a host sees in a target."""

    error: str = ""
    needs_program: bool = False
    """Whether the target is a bucket, and the host has no comity to read it with."""
    objects: dict[str, tuple[int, bytes]] = {}
    """The size and the start of each object: nothing of a segment, a bundle's index, and all of the rest."""


def key_file(secrets: Path) -> Path:
    """Return the file with the backup's key in a PKI directory."""
    return secrets / backup.FOLDER / "backup.key"


@dataclass(frozen=True)
class Access:
    """A way to a target. `program` is the host's comity, and `options` are its environment variables."""

    secrets: Path
    host: Host
    program: str
    options: str = ""

    def listing(self, url: str) -> Listing:
        """List a target with the folders of restored clusters. Raises `HostError`."""
        found = agent.call(self.host, Listing, "list_target", *self._place(url), **self._variables)
        return msgspec.structs.replace(found, error=redacted(found.error, parse_environment(self.options)))

    def put(self, url: str, name: str, data: bytes) -> None:
        """Store an object in a target that exists. Raises `HostError`."""
        text = base64.b64encode(data).decode()
        try:
            agent.call(self.host, type(None), "put_object", *self._place(url), name, text, **self._variables)
        except HostError as error:
            raise HostError(redacted(str(error), parse_environment(self.options))) from None

    def archive(self, url: str, objects: dict[str, tuple[int, bytes]] | None = None) -> Archive:
        """Return a backup that reads from the objects of a listing, and writes through the host."""
        try:
            key = load_master_key(f"file:{key_file(self.secrets)}")
        except SettingsError as error:
            raise CommandError(str(error), 2) from None
        return Archive(_ListedTarget(self, url, objects or {}), key)

    def archives(self, url: str, listing: Listing) -> list[Archive]:
        """Return the `archive` of a target itself, and that of each restored cluster in it."""
        folders: dict[str, dict[str, tuple[int, bytes]]] = {}
        for path, found in listing.objects.items():
            folder, _, name = path.rpartition("/")
            folders.setdefault(folder, {})[name] = found
        nested = [self.archive(f"{url}/{each}", folders.get(each)) for each in restored_folders(folders)]
        return [self.archive(url, folders.get("")), *nested]

    def _place(self, url: str) -> tuple[str, str, str]:
        return self.program, url, str(local_path_of(url) or "")

    @property
    def _variables(self) -> dict[str, str]:
        return {"DEPLOY_BACKUP_OPTIONS": json.dumps(self.options)}


@dataclass
class _ListedTarget:
    access: Access
    url: str
    objects: dict[str, tuple[int, bytes]]
    trouble: str = ""

    def fail_fast(self) -> None:
        """Do nothing: no request is repeated here."""

    def put(self, name: str, data: bytes) -> None:
        self.access.put(self.url, name, data)

    def get(self, name: str) -> bytes | None:
        return self.objects[name][1] if name in self.objects else None

    def get_start(self, name: str, size: int) -> bytes | None:
        return self.objects[name][1][:size] if name in self.objects else None

    def sizes(self) -> dict[str, int]:
        return {name: size for name, (size, _) in self.objects.items()}

    def delete(self, names: Sequence[str]) -> None:
        raise TargetError(f"comity deploy deletes nothing in {self.url}")
