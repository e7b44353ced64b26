"""Finds the backup that `comity deploy restore` reads, and builds a node from it on a host."""

import json
import re
import shutil
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath

import msgspec

from comity.backup.errors import format_time
from comity.backup.later_writes import LaterWrites
from comity.backup.lineage import root_of
from comity.backup.targets import local_path_of
from comity.ops.deploy import agent
from comity.ops.deploy.deployment import Deployment, Node
from comity.ops.deploy.host import Host
from comity.ops.deploy.plan import refuse
from comity.ops.deploy.remote.agent_program import parse_environment
from comity.ops.deploy.target_access import key_file
from comity.ops.deploy.target_check import redacted
from comity.ops.errors import CommandError
from comity.ops.hosts.rendering import toml_string

_ABOUT_CREDENTIALS = re.compile(r"credential|denied|accesskey|signature|token|auth|\b40[13]\b", re.IGNORECASE)


class Archive(msgspec.Struct, frozen=True, kw_only=True):
    """What a host sees of a backup."""

    error: str = ""
    spans_ms: list[tuple[int, int]] | None = None
    """The ranges of its complete recovery points, or None if the host has no comity yet."""
    size_bytes: int = msgspec.field(name="bytes", default=0)
    later_writes: LaterWrites | None = None
    is_readable_by_root: bool = True
    own_target: str = ""
    """A BACKUP_URL in the operator's settings, which overrides that of the installer."""
    installed_target: str = ""
    """The BACKUP_URL of the installer."""


class Restored(msgspec.Struct, frozen=True):
    """The result of `comity restore --json`."""

    at_ms: int
    keys: dict[str, int]
    notes: list[str]


@dataclass(frozen=True)
class Source:
    """A backup, and a host that can read it."""

    url: str
    host: Host
    archive: Archive
    options: str
    """The backup's environment variables, such as a bucket's credentials."""

    @property
    def directory(self) -> str:
        """The backup's directory, or "" for a bucket."""
        return str(local_path_of(self.url) or "")

    def must_be_copied_to(self, node: Node) -> bool:
        """Return whether root on the node's host cannot read the backup where it is."""
        is_local = str(self.host) == str(node.host) and self.archive.is_readable_by_root
        return bool(self.directory) and not is_local


def next_target(target: str, stamp: str) -> str:
    """Return the backup target for a restored cluster. It lies within the old one, because that may be the
    only place on its file server or in its bucket that the backup may write to.
    """
    return f"{root_of(target)}/restored-{stamp}"


def find_source(deployment: Deployment, url: str, options: str, programs: dict[Host, str]) -> Source:
    """Return the backup at the first of these hosts that can read it with its program, which is "" on
    a new host. Raises `CommandError`.
    """
    errors, directory = [], str(local_path_of(url) or "")
    for host, program in programs.items():
        archive = agent.call(
            host, Archive, "inspect", program, url, directory, **_secrets(deployment, options)
        )
        if not archive.error:
            return Source(url, host, archive, options)
        errors.append(f"\n  on {host}: {redacted(archive.error, parse_environment(options))}")
    if directory:
        errors.append("\nmount or copy the backup there, or name its host with --backup-host")
    elif any(_ABOUT_CREDENTIALS.search(each.replace(url, "")) for each in errors):
        errors.append("\npass the bucket's credentials as --backup-env FILE")
    key = key_file(deployment.path)
    raise CommandError(f"cannot read {url} with the key in {key}:{''.join(errors)}", 1)


def choose_time_ms(url: str, spans_ms: Sequence[tuple[int, int]], at_ms: int | None) -> int:
    """Return the latest time up to `at_ms` that the backup covers completely. Without a time, or
    for one after all spans, return the end of the last span. Raises `CommandError`.
    """
    if not spans_ms:
        refuse(f"{url} has no complete recovery point; name another backup with --from")
    if not at_ms or all(last <= at_ms for _, last in spans_ms):
        return spans_ms[-1][1]
    covered = [min(last, at_ms) for first, last in spans_ms if first <= at_ms]
    if not covered:
        refuse(
            f"the recovery points of {url} begin at {format_time(min(spans_ms)[0])} UTC; choose a later "
            "--at, or name an earlier backup with --from"
        )
    return max(covered)


def build_node(
    deployment: Deployment, source: Source, node: Node, program: str, options: Sequence[str]
) -> Restored:
    """Restore the backup beside the node's data directory, which stays as it is."""
    data, url, secrets = node.service.data, source.url, _secrets(deployment, source.options)
    staging = PurePosixPath(agent.call(node.host, str, "begin_staging", data))
    if source.must_be_copied_to(node):
        with (
            node.host.session('tar -xmof - -C "$1"', str(staging / "archive")) as (destination, _),
            agent.session(source.host, "send_archive", source.directory) as (_, objects),
        ):
            shutil.copyfileobj(objects, destination)
        url = (staging / "archive").as_uri()
    # No node runs with these settings, so they need no `secrets`. Without `members`, the old nodes may run.
    settings = {"cluster": deployment.pki.cluster, "peer": node.peer, "redis": node.redis}
    if own := settings_on(deployment, node):
        settings |= {name: str(own[name]) for name in (*settings, "encryption_key") if name in own}
    else:
        key_source, secrets["DEPLOY_MASTER_KEY"] = deployment.new_master_key(node)
        settings["encryption_key"] = key_source or "env:DEPLOY_MASTER_KEY"
    settings["data"] = str(staging / "node")
    text = f"node = {node.id}\ninsecure = true\n" + "".join(
        f"{name} = {toml_string(each)}\n" for name, each in settings.items()
    )
    return agent.call(node.host, Restored, "build", program, data, text, [url, *options], **secrets)


def settings_on(deployment: Deployment, node: Node) -> dict[str, object]:
    """Return the settings on a node's host, which are empty on a new one. Raises `CommandError`."""
    try:
        return tomllib.loads(deployment.facts(node).node.settings)
    except tomllib.TOMLDecodeError as error:
        refuse(f"{node.service.settings} on {node.address} is invalid: {error}")


def _secrets(deployment: Deployment, options: str) -> dict[str, str]:
    key = key_file(deployment.path).read_text().strip()
    return {"DEPLOY_BACKUP_KEY": key, "DEPLOY_BACKUP_OPTIONS": json.dumps(options)}
