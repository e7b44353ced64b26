"""Refuses a new backup that would expose or lack data, unless the operator has chosen that."""

from contextlib import closing, suppress

import msgspec

from comity.backup.archive import Archive
from comity.backup.coverage import Coverage
from comity.backup.errors import BackupError, NoBackupError
from comity.backup.lineage import root_of
from comity.backup.service import Plan
from comity.node.runtime.messages.backup import GetCatalogue, Greeting, Progress, encode
from comity.ops.backup_control import backup_progress
from comity.ops.redis_connection import REPLY_TIMEOUT_S, connect, open_best_node, resolve_url


def admit_backup(url: str, archive: Archive, plan: Plan) -> Coverage:
    """Return what is known of the cluster at `url`. Raises `BackupError` and `CommandError`.

    A backup that continues an earlier one is always admitted, because no backup would be worse. It reports
    its open choices in the cluster's status instead.
    """
    running = backup_progress(url)
    coverage = _ask_cluster(url)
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


def _ask_cluster(url: str) -> Coverage:
    def greet(address: str) -> Greeting:
        with closing(connect(address, REPLY_TIMEOUT_S, as_text=False)) as client:
            request = encode(GetCatalogue("", 0, {}, Progress()))  # No backup has this ID.
            return msgspec.msgpack.decode(client.execute_command("COMITY.BACKUP", request), type=Greeting)

    greeting, _ = open_best_node(resolve_url(url), greet)
    if greeting.is_encrypted is None:
        raise BackupError(
            f"no backup was started: node {greeting.node} runs a release that is too old for this command; "
            "use the `comity` of that release, or upgrade the cluster"
        )
    return Coverage(greeting.is_encrypted, greeting.external)
