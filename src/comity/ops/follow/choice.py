"""Chooses how to follow a source, and how to lift a server's write block."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import NamedTuple

from comity.ops.follow import comity_block, redis_block
from comity.ops.follow.between_clusters import ClusterDuties, StandbyDuties
from comity.ops.follow.follower import MAX_LAG_S, Follower
from comity.ops.follow.psync.source import TIMEOUTS, PsyncForbiddenError, PsyncSource
from comity.ops.follow.scans import ScanSource
from comity.ops.follow.search_indexes import IndexDuties
from comity.ops.follow.segments.opening import from_backup, from_cluster
from comity.ops.follow.source import Source
from comity.ops.importer.comity_source import create_keyspaces
from comity.ops.importer.indexes import IndexCopier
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
        segments = from_cluster(reachable_options(options.source))
    with closing(segments):
        mirrors = target.limits.is_comity and options.selects_all
        duties = ClusterDuties(segments, target, tell, mirrors)
        if options.standby:
            duties = StandbyDuties(segments, target, tell, redact_url(options.source), options.replace_all)
        elif servers is not None and not mirrors:
            create_keyspaces(servers.connection(servers.masters[0]), target)
        max_lag_s = BACKUP_LAG_S if servers is None else MAX_LAG_S
        yield Follower(
            segments, target, owns_libraries=options.selects_all, duties=duties, max_lag_s=max_lag_s
        )


def _open_redis(options: FollowOptions, servers: SourceServers, target: Target, tell: Tell) -> Source:
    try:
        source = PsyncSource(reachable_options(options.source), options.master, target.wants)
    except PsyncForbiddenError as error:
        tell(f"cannot replicate the source ({error}); scanning it instead, so a cutover needs a final scan")
        return ScanSource(servers, target)
    for warning in source.warnings:
        tell(f"warning: {warning}")
    return source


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
