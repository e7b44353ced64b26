"""Refuses a new backup that would expose or lack data, unless the operator has chosen that."""

from contextlib import closing, suppress

import msgspec
import redis

from comity.backup.archive import Archive
from comity.backup.coverage import Coverage
from comity.backup.errors import BackupError, NoBackupError
from comity.backup.lineage import root_of
from comity.backup.service import Plan
from comity.formats.keyspace_names import keyspace_of_group
from comity.keyspaces.catalogue import ENGINE
from comity.node.runtime.messages.backup import GetCatalogue, Greeting, Progress, encode
from comity.ops.backup_control import backup_progress
from comity.ops.errors import CommandError
from comity.ops.node_status import NoNodeReachableError, query_members
from comity.ops.redis_connection import REPLY_TIMEOUT_S, connect, open_best_node, resolve_url

UNKNOWN_ENCRYPTION = (
    "cannot tell whether the cluster is encrypted at rest, because its nodes run an earlier release and do "
    "not show their status to this user: pass --encryption-key, or --unencrypted to store clear text"
)


def admit_backup(url: str, archive: Archive, plan: Plan) -> Coverage:
    """Return what is known of the cluster at `url`. Raises `BackupError` and `CommandError`.

    A backup that continues an earlier one is always admitted, because no backup would be worse. It reports
    its open choices in the cluster's status instead.
    """
    running = backup_progress(url)
    coverage = _ask_cluster(url)
    if coverage is None:  # A guess must not reach the recovery points, which restores and standbys trust.
        coverage, choices = Coverage(), "" if archive.has_key or plan.unencrypted else UNKNOWN_ENCRYPTION
    else:
        choices = plan.open_choices(coverage, archive)
    if choices and not (running and running.target == archive.url) and not _continues_backup(archive):
        raise BackupError(f"no backup was started: {choices}")
    return coverage


def _continues_backup(archive: Archive) -> bool:
    """Return whether the target has segments, or is the folder in which `deploy restore` continues them."""
    with suppress(NoBackupError):
        if any(archive.list_objects()):
            return True
    return root_of(archive.url) != archive.url.rstrip("/")


def _ask_cluster(url: str) -> Coverage | None:
    def greet(address: str) -> Greeting:
        with closing(connect(address, REPLY_TIMEOUT_S, as_text=False)) as client:
            request = encode(GetCatalogue("", 0, {}, Progress()))  # No backup has this ID.
            return msgspec.msgpack.decode(client.execute_command("COMITY.BACKUP", request), type=Greeting)

    greeting, _ = open_best_node(resolve_url(url), greet)
    if greeting.is_encrypted is None:
        return _ask_previous_release(url)
    return Coverage(greeting.is_encrypted, greeting.external)


def _ask_previous_release(url: str) -> Coverage | None:
    """Read the nodes' status. Return None if they do not show it, as for the usual user `backup`."""
    try:
        seen = [each for each in query_members(url) if each.status]
    except NoNodeReachableError, CommandError, redis.RedisError:
        return None
    groups = (group for each in seen for group in each.keyspaces.items())
    external = {keyspace_of_group(name) for name, group in groups if group.protocol == ENGINE}
    is_encrypted = any(each.status and each.status.encrypted for each in seen)
    return Coverage(is_encrypted, tuple(sorted(external))) if seen else None
