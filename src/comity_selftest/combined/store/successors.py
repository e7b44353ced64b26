"""The clusters that take the store over, and what a front and its watchers find there."""

from collections.abc import Iterable
from typing import Any, NamedTuple

import redis

from comity.formats.versions import SUPPORTED
from comity.simulator.errors import ViolationFound
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.settings import Case, Settings
from comity.store.engines.memory import MemoryEngine
from comity_selftest.combined.store.front import KEY, open_store
from comity_selftest.harness.tools import RETRY_S, ToolConnection, Tools, addresses_of
from comity_selftest.revisions.model import Contents, Pair
from comity_selftest.revisions.traffic import Traffic

MAX_REVISION = 10**14
"""From here on, the JSON of Lua rounds."""


class Successor(NamedTuple):
    """A cluster of one node, without faults."""

    name: str
    cluster: Cluster

    @classmethod
    def boot(cls, name: str, tools: Tools, primary: Cluster, engine: MemoryEngine | None = None) -> Successor:
        """On a thread of `tools`, start it with an empty disk or with `engine`, and wait until it serves."""
        settings = Settings(thresholds=primary.case.settings.thresholds, listeners=False)
        case = Case(seed=primary.case.seed, nodes=1, settings=settings)
        cluster = Cluster(case, primary.protocols, primary.world)
        cluster.entropy, process = name.encode(), cluster.processes[1]
        process.engine = engine or process.engine
        process.boot()
        while not (
            process.host and process.host.router.ready and process.host.context.format == SUPPORTED.newest
        ):
            tools.threads.sleep(RETRY_S)
        return cls(name, cluster)

    def take_over(self, tools: Tools, traffic: Traffic, began_in_newest_format: bool) -> Contents:
        """Start a front that knows no revision, resume the watchers, stop the node, and return its store."""
        seen = traffic.ledger.highest_revision
        _, revision = open_store(tools, self.cluster)
        if revision <= seen:
            raise ViolationFound(
                "revision", f"{self.name} is at revision {revision}, after a client saw {seen}"
            )
        if revision >= MAX_REVISION and began_in_newest_format:
            raise ViolationFound("revision", f"{self.name} is at revision {revision}, which JSON rounds")
        link = tools.connect(addresses_of(self.cluster)[0])
        for watched in sorted({seen, *traffic.programs.watched.values()}):
            self._resume(link, watched + 1)
            self._resume(link, watched + 1, "COMPACTED")
        pairs = [
            Pair(name.decode(), value.decode(), *rest)
            for name, value, *rest in _paged(link, "RANGE", "", "PREFIX")
        ]
        leases = dict(_paged(link, "LEASES", "WITHTTLS"))
        if (written := link.call("REV.PUT", KEY, "successor", "value")[0]) != revision + 1:
            raise ViolationFound("revision", f"{self.name} has gone from revision {revision} to {written}")
        self.cluster.processes[1].crash()
        return Contents({each.name: each for each in pairs}, leases)

    def _resume(self, link: ToolConnection, start: int, *options: str) -> None:
        """A copy cannot know which events a watcher has missed, so it must report a compaction."""
        try:
            reply = link.call("REV.EVENTS", KEY, start, *options)
        except redis.ResponseError as error:
            reply = error
        if not str(reply).startswith("REVCOMPACTED"):
            raise ViolationFound(
                "watch", f"a watcher resumes at revision {start} of {self.name}, and gets {reply}"
            )


def _paged(link: ToolConnection, name: str, *words: str) -> Iterable[Any]:
    *_, cursor, items = link.call(f"REV.{name}", KEY, *words)
    yield from items
    while cursor:
        *_, cursor, items = link.call(f"REV.{name}", KEY, *words, "CURSOR", cursor)
        yield from items
