"""Chooses how to follow a source, and how to lift a server's write block."""

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import cache, partial
from typing import NamedTuple

from comity.ops.errors import CommandError
from comity.ops.follow import comity_block, redis_block
from comity.ops.follow.between_clusters import ClusterDuties, Consent, StandbyDuties
from comity.ops.follow.follower import MAX_LAG_S, Follower
from comity.ops.follow.psync.source import TIMEOUTS, PsyncForbiddenError, PsyncSource
from comity.ops.follow.scans import ScanSource
from comity.ops.follow.search_indexes import IndexDuties
from comity.ops.follow.segments.opening import from_backup, from_cluster
from comity.ops.follow.source import Source
from comity.ops.follow.standby_reports import reporting_format
from comity.ops.importer.comity_source import create_keyspaces
from comity.ops.importer.indexes import IndexCopier
from comity.ops.transfer import shortfalls
from comity.ops.transfer.servers import SourceServers, options_by_address, reachable_options, source_options
from comity.ops.transfer.target import Target
from comity.security.redaction import redact_url

Tell = Callable[[str], None]
"""Shows the operator a line."""
BACKUP_LAG_S = 2.0
"""The lag at which a cutover from a backup starts. Its recovery points are a second apart."""


class FollowOptions(NamedTuple):
    """The arguments of `comity import --follow`."""

    source: str
    url: str
    match: str
    database: int | None
    """The source's database, if the operator named one."""
    databases: dict[int, int] | None
    master: str
    url_master: str
    encryption_key: str
    primary: str
    replace_all: bool
    standby: bool
    accepted: tuple[str, ...] = ()
    """The options of `comity.ops.transfer.shortfalls` that the operator has passed."""
    count_as_replica: bool = False

    @property
    def selects_all(self) -> bool:
        """Whether every key of every database is selected."""
        return self.match == "*" and self.databases is None


@contextmanager
def open_follower(
    options: FollowOptions, servers: SourceServers | None, target: Target, tell: Tell
) -> Iterator[Follower]:
    """Connect to the source, which is a backup if there are no `servers`, and yield its follower."""
    if servers is not None and not servers.is_comity:
        with (
            closing(_open_redis(options, servers, target, tell)) as source,
            closing(SourceServers(TIMEOUTS | reachable_options(options.source), options.master)) as spare,
        ):
            aliases = source.seen_aliases if isinstance(source, PsyncSource) else lambda: None
            indexes = IndexDuties(spare, IndexCopier(target, owns_indexes=options.selects_all), aliases)
            yield Follower(source, target, owns_libraries=options.selects_all, duties=indexes)
        return
    if servers is None:
        primary = source_options(options.primary) if options.primary else None
        others = options_by_address(options.primary)[1:] if options.primary else []
        segments = from_backup(options.source, options.encryption_key, primary, target, others)
    else:
        segments = from_cluster(reachable_options(options.source), target.takes_stores)
    primary_url = options.primary if servers is None else options.source
    primaries = options_by_address(primary_url) if options.standby and primary_url else []
    with closing(segments):
        mirrors = target.limits.is_comity and options.selects_all
        is_encrypted = shortfalls.is_encrypted(servers) if servers else bool(options.encryption_key)
        if_encrypted = cache(partial(shortfalls.of_encryption, target.limits.is_comity, options.url))
        consent = Consent(options.accepted, if_encrypted() if is_encrypted else {}, if_encrypted)
        duties = ClusterDuties(segments, target, tell, mirrors, consent)
        if options.standby:
            name = redact_url(options.source)
            duties = StandbyDuties(segments, target, tell, name, options.replace_all, consent)
        elif servers is not None:  # This need not wait until the source is loaded.
            found = shortfalls.of_running_source(servers, target, options.url)
            shortfalls.require_accepted(found, options.accepted)
            if not mirrors:
                create_keyspaces(servers.connection(servers.masters[0]), target)
        max_lag_s = BACKUP_LAG_S if servers is None else MAX_LAG_S
        with reporting_format(options.url, primaries):
            yield Follower(
                segments, target, owns_libraries=options.selects_all, duties=duties, max_lag_s=max_lag_s
            )


def _open_redis(options: FollowOptions, servers: SourceServers, target: Target, tell: Tell) -> Source:
    if not options.count_as_replica and redis_block.counts_replicas(servers):
        raise CommandError(
            "the source would count this import for min-replicas-to-write, and accept writes with one real "
            "replica too few; nothing was changed. Follow one of its replicas, or pass --count-as-replica "
            "and raise the setting by 1 while the import runs",
            2,
        )
    try:
        return PsyncSource(reachable_options(options.source), options.master, target.wants)
    except PsyncForbiddenError as error:
        tell(f"cannot replicate the source ({error}); scanning it instead, so a cutover needs a final scan")
        return ScanSource(servers, target)


def is_blocked(servers: SourceServers) -> bool:
    """Return whether a cutover is known to have blocked the writes of any master."""
    if servers.is_comity:
        return comity_block.is_blocked(servers.connection(servers.masters[0]).call)
    return any(redis_block.is_blocked(servers.connection(master)) for master in servers.masters)


def lift(servers: SourceServers) -> bool:
    """Lift a write block, and return whether there was one."""
    servers.discover()
    if servers.is_comity:
        return comity_block.lift(servers.connection(servers.masters[0]).call)
    return bool(redis_block.lift(servers))
