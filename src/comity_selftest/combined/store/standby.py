"""Runs `comity import --follow --standby` from the backup's bucket, and promotes the standby by force.

The primary keeps running, so its clients see revisions that the standby lacks.
"""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import cast

from comity.backup.archive import Archive
from comity.backup.errors import BackupError, NoBackupError
from comity.backup.format import PackName
from comity.ops.follow import between_clusters
from comity.ops.follow.between_clusters import Consent, StandbyDuties
from comity.ops.follow.follower import Follower
from comity.ops.follow.requests import Ending
from comity.ops.follow.segments import source
from comity.ops.follow.segments.from_target import TargetOrigin
from comity.ops.follow.segments.inbox import Inbox, Receiver
from comity.ops.follow.source import Changes
from comity.ops.follow.standby import Standby
from comity.ops.transfer.shortfalls import DROP_SIBLINGS
from comity.ops.transfer.target import Target
from comity.simulator.mutants.mutation import Replacement
from comity.simulator.runtime.cluster import Cluster
from comity.store.engines.memory import MemoryEngine
from comity_selftest.backups.bucket import MemoryTarget
from comity_selftest.backups.links import Window
from comity_selftest.backups.machine import Machine, SimulatedRuntime
from comity_selftest.backups.site import BackupSite
from comity_selftest.harness.tools import Tools, addresses_of

RESTART_S = 0.5


def replacements(tools: Tools) -> Iterator[Replacement]:
    """Yield the patches that give a follower a copy in memory, and the virtual clock."""
    yield source, "scratch_storage", _scratch_in_memory
    yield between_clusters, "Standby", partial(Standby, clock=tools.monotonic)


@contextmanager
def _scratch_in_memory(*_: object, **__: object) -> Iterator[tuple[Path, MemoryEngine]]:
    with tempfile.TemporaryDirectory() as path:
        yield Path(path), MemoryEngine()


class _Poller:
    """Stands in for a `Receiver`, without a thread."""

    def __init__(self, receive: Callable[[], float], _: Inbox) -> None:
        self.receive = receive

    def wake(self) -> None:
        """Do nothing, because every turn polls."""

    def stop(self, wait_s: float | None = None) -> None:
        """Poll no more."""
        self.receive = float


class _Origin(TargetOrigin):
    @property
    def point(self) -> PackName:
        """The last recovery point that it has delivered."""
        assert self._delivered is not None
        return self._delivered


class _BucketSource(source.SegmentSource):
    """Polls the bucket in each turn. The bucket's failed requests do not reach it, but its losses do."""

    def __init__(self, tools: Tools, site: BackupSite) -> None:
        runtime = SimulatedRuntime(site.world, Machine("standby"), site.stream)
        self._tools = tools
        self.origin = _Origin(Archive(MemoryTarget(site.bucket.store.objects), site.key, runtime))
        super().__init__(self.origin, lambda: None, receiver=cast("type[Receiver]", _Poller))

    def advance(self, wait_s: float) -> Changes:
        self._tools.threads.sleep(wait_s)
        cast("_Poller", self._receiver).receive()
        return super().advance(0)


def run_standby(tools: Tools, site: BackupSite, standby: Cluster, promotion_ns: int) -> Window:
    """On a thread of `tools`, follow until `promotion_ns`. Return when the promoted data was captured."""
    while True:
        try:
            return _follow(tools, site, standby, promotion_ns)
        except BackupError as error:
            if not (isinstance(error, NoBackupError) or site.bucket.versions[-1].is_damaged):
                raise
            site.cluster.record_event(0, f"the follower fails: {error}")
            tools.threads.sleep(RESTART_S)


def _follow(tools: Tools, site: BackupSite, standby: Cluster, promotion_ns: int) -> Window:
    def tell(text: str) -> None:
        site.cluster.record_event(0, f"standby: {text}")

    with (
        closing(Target(addresses_of(standby), waiting=lambda _: None)) as target,
        closing(_BucketSource(tools, site)) as segments,
    ):
        duties = StandbyDuties(segments, target, tell, MemoryTarget.url, True, Consent([DROP_SIBLINGS]))
        follower = Follower(segments, target, duties=duties)
        ending = Ending(is_promotion=True, is_forced=True)
        site.world.at(max(promotion_ns, site.world.now_ns), follower.submit, ending)
        follower.run()
        return site.windows[segments.origin.point]
