"""Opens a comity source, from a cluster's address or from its backup."""

from collections.abc import Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import Any

import msgspec
import redis

from comity.backup.archive import Archive
from comity.backup.errors import BackupError
from comity.backup.node_client import MAX_EXTRA_WAIT_S, RespNodes
from comity.node.runtime.messages.backup import CLUSTER_ID_SETTING, Progress
from comity.ops.backup_common import archive_at
from comity.ops.backup_control import cluster_id
from comity.ops.follow import comity_block
from comity.ops.follow.segments.from_nodes import NodesOrigin
from comity.ops.follow.segments.from_target import TargetOrigin
from comity.ops.follow.segments.source import Primary, SegmentSource
from comity.ops.follow.source import WritesNotBlockedError
from comity.ops.transfer.connection import BulkConnection, connection_pool, is_error
from comity.ops.transfer.servers import PROBE_TIMEOUTS, parse_address, serving_first
from comity.ops.transfer.target import Target

Options = Mapping[str, Any]
"""redis-py's connection options, from `source_options`."""
TIMEOUTS = {"socket_connect_timeout": 2.0, "socket_timeout": MAX_EXTRA_WAIT_S}
REPORT_DELAY_MS = 100
"""An allowance for the time that the backup's status takes to reach a node."""


class _Cluster:
    """Sends single commands to whichever node of a cluster can be reached."""

    def __init__(self, options: Options) -> None:
        self._options = {**options, "db": 0}
        host, port = options.get("host", "localhost"), options.get("port", 6379)
        self.seed = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self._addresses = {self.seed: None}
        """The addresses that have been connected to, as an ordered set."""

    def _options_for(self, address: str) -> dict[str, Any]:
        if address == self.seed:
            return self._options
        host, port = parse_address(address, self._options.get("host", "localhost"))
        options = {name: value for name, value in self._options.items() if name != "path"}
        if "path" in self._options:
            del options["connection_class"]
        return options | {"host": host, "port": port}

    def connect(self, address: str) -> Any:
        """Open a redis-py connection to a node."""
        connection = connection_pool(self._options_for(address) | TIMEOUTS).make_connection()
        connection.connect()
        self._addresses[address] = None
        return connection

    def call(self, *args: bytes) -> Any:
        """Send a command that is safe to repeat, and return its reply, which may be an error."""
        *others, last = list(self._addresses)
        for address in others:
            try:
                return self._call_at(address, args)
            except redis.ConnectionError, redis.TimeoutError:
                continue
        return self._call_at(last, args)

    def _call_at(self, address: str, args: tuple[bytes, ...]) -> Any:
        with closing(BulkConnection(self._options_for(address))) as connection:
            return connection.call(*args)

    def answers(self) -> bool:
        """Return whether a node replies, if only with an error. Later commands try that node first."""
        for address in list(self._addresses):
            try:
                with closing(BulkConnection(self._options_for(address) | PROBE_TIMEOUTS)) as connection:
                    connection.call(b"PING")
            except redis.AuthenticationError, redis.BusyLoadingError, redis.ResponseError:
                pass
            except redis.ConnectionError, redis.TimeoutError:
                continue
            self._addresses = {address: None} | self._addresses
            return True
        return False

    def backup_progress(self) -> Progress | None:
        """Return the status of the cluster's backup, if it has one. Raise an error reply."""
        if is_error(reply := self.call(b"COMITY.BACKUP")):
            raise reply
        progress: Progress | None = msgspec.json.decode(reply, type=Progress | None)
        return progress

    def block(self, has_stores: bool = True) -> None:
        """Block writes, to etcd's stores only with `has_stores`. Raises `WritesNotBlockedError`."""
        try:
            comity_block.block(self.call, spares_stores=not has_stores)
        except redis.RedisError as error:
            raise WritesNotBlockedError(str(error)) from None


def any_answers(nodes: Sequence[Options]) -> bool:
    """Return whether one of these nodes replies, if only with an error."""
    return any(_Cluster(each).answers() for each in nodes)


def from_cluster(options: Options, has_stores: bool) -> SegmentSource:
    """Follow a running cluster. Raise `BackupError` if the user may not, or an error of redis-py."""
    cluster = _Cluster(options)
    try:
        cluster.backup_progress()
    except redis.ResponseError as error:
        raise BackupError(f"following a comity cluster needs the command COMITY.BACKUP: {error}") from None
    origin = NodesOrigin(RespNodes(cluster.connect), [cluster.seed])
    block, primary = partial(cluster.block, has_stores), Primary(cluster.answers, cluster.block)
    return SegmentSource(origin, block, primary=primary, has_stores=has_stores)


def from_backup(
    url: str, encryption_key: str, primary: Options | None, target: Target, others: Sequence[Options] = ()
) -> SegmentSource:
    """Follow the backup at a URL. Only a cutover or a promotion contacts the `primary`, or `others` of its
    cluster's nodes. Raises `BackupError`.
    """
    archive = archive_at(url, encryption_key)
    archive.list_objects()  # This reports a wrong URL or key at once.
    if target.limits.is_comity:
        _require_other_cluster(archive, target)
    archive.target.fail_fast()  # A standby polls, and its promotion must not wait for a bucket that is gone.
    if primary is None:
        return SegmentSource(TargetOrigin(archive), _refuse_block, has_stores=target.takes_stores)

    def serving() -> _Cluster:
        return _Cluster(serving_first([dict(each) for each in (primary, *others)])[0])

    def block(cluster: _Cluster) -> None:
        _require_backed_up_cluster(cluster, archive)
        cluster.block(target.takes_stores)

    def block_for_cutover() -> None:
        cluster = serving()
        _progress_for_cutover(cluster, archive.url)
        block(cluster)

    answers = partial(any_answers, (primary, *others))
    origin = TargetOrigin(archive, lambda: _backup_clock_ms(serving(), archive.url))
    promoting = Primary(answers, lambda: block(serving()))
    return SegmentSource(origin, block_for_cutover, primary=promoting, has_stores=target.takes_stores)


def _require_other_cluster(archive: Archive, target: Target) -> None:
    """Raise `BackupError` for the destination's own backup, which would keep undoing its latest writes."""

    def call(*words: str) -> Any:
        if is_error(reply := target.call(0, *map(str.encode, words))):
            raise reply
        return reply

    try:
        destination = cluster_id(call)
    except redis.ResponseError as error:
        raise BackupError(
            f"cannot tell whether {archive.url} is the destination's own backup: {error}"
        ) from None
    if destination and archive.belongs_to(destination):
        raise BackupError(f"{archive.url} is the destination's own backup; name the destination with --url")


def _require_backed_up_cluster(cluster: _Cluster, archive: Archive) -> None:
    """Raise `WritesNotBlockedError` unless blocking the cluster would stop the backup's writes."""
    try:
        if is_error(reply := cluster.call(b"CONFIG", b"GET", CLUSTER_ID_SETTING.encode())):
            raise reply
        is_its_backup = archive.belongs_to(reply[1].decode())
    except (redis.RedisError, BackupError) as error:
        raise WritesNotBlockedError(
            f"cannot tell whether {archive.url} is the primary's backup: {error}"
        ) from None
    if not is_its_backup:
        raise WritesNotBlockedError(f"{archive.url} is not the backup of the cluster that --primary names")


def _refuse_block() -> None:
    raise WritesNotBlockedError("the import reads a backup, and was started without --primary")


def _progress_for_cutover(cluster: _Cluster, url: str) -> Progress:
    """Return the status of the primary's backup, if that can deliver a final recovery point to `url`."""
    try:
        progress = cluster.backup_progress()
    except redis.RedisError as error:
        raise WritesNotBlockedError(f"{error}; if the primary is lost, run `comity promote`") from None
    if progress is None or not progress.for_standby or not progress.newest_ms:
        raise WritesNotBlockedError(f"the primary needs a running `comity backup start {url} --for-standby`")
    return progress


def _backup_clock_ms(cluster: _Cluster, url: str) -> int:
    """Return the present time by the clock of the backup process, which may differ from this machine's."""
    progress = _progress_for_cutover(cluster, url)
    return progress.newest_ms + progress.age_ms + REPORT_DELAY_MS
