"""The store's part of a combined run."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from comity.backup.format import WHOLE
from comity.simulator.errors import ViolationFound
from comity.simulator.mutants.mutation import Replacement, patched_attributes
from comity.simulator.settings import Store
from comity.units import MILLISECOND_NS
from comity_selftest.backups.links import Window
from comity_selftest.backups.site import BackupSite
from comity_selftest.combined.history import STORE, History
from comity_selftest.combined.restores import Restored
from comity_selftest.combined.store import front, restores, standby
from comity_selftest.combined.store.imports import run_import
from comity_selftest.combined.store.successors import Successor
from comity_selftest.harness.operator import Operator
from comity_selftest.harness.tools import Tools
from comity_selftest.revisions.checks import Checks
from comity_selftest.revisions.model import Contents
from comity_selftest.revisions.traffic import SMALL_LIMITS, Traffic

TOOL_PACKAGES = (
    *(f"comity.ops.{each}" for each in ("follow", "importer", "transfer", "keyspace_creation")),
    "comity.etcd.place",
    "comity.system.polling",
)
WRITER_PAUSE_MS = 150
FRONT_STARTS_EVERY_S = 1.5


class StorePart:
    """Call its methods in their order. `counts` says what the run has reached."""

    def __init__(self, plan: Store, site: BackupSite, history: History, operator: Operator) -> None:
        self.counts: Counter[str] = Counter()
        self.tools = Tools(site.world, site.cluster.case.seed)
        self._plan, self._site, self._history, self._operator = plan, site, history, operator
        self._cluster, self._world = site.cluster, site.world
        self._traffic = Traffic(site.cluster, front.KEY.decode(), plan.has_small_limits)
        self._halfway_ns = 0
        """The time of the point that is restored. Clients have seen later revisions."""
        self._promoted: tuple[Contents, Window] | None = None

    @contextmanager
    def running(self) -> Iterator[None]:
        """Surround all other calls."""
        with patched_attributes(tuple(self._replacements())):
            try:
                yield
            finally:
                self.tools.threads.kill()

    def _replacements(self) -> Iterator[Replacement]:
        yield from SMALL_LIMITS if self._plan.has_small_limits else ()
        yield from self.tools.replacements(*TOOL_PACKAGES)
        yield from front.replacements(self.tools)
        yield from standby.replacements(self.tools)

    def _await[T](self, what: str, work: Callable[[], T]) -> T:
        return self._operator.wait_for_thread(self.tools.threads, what, work)

    def create(self) -> None:
        """Start the first front, before the backup."""
        self._site.cluster_id, _ = self._await(
            "a front", partial(front.open_store, self.tools, self._cluster)
        )

    def start(self, began_ns: int) -> None:
        """Start the clients, and schedule the tools."""
        self._halfway_ns = began_ns + self._cluster.case.duration_ms * MILLISECOND_NS // 2
        self._traffic.start(fronts=1, pause_ms=WRITER_PAUSE_MS)
        self.tools.threads.start(self._restart_fronts)
        for span_ms, work in ((self._plan.import_ms, self._import), (self._plan.standby_ms, self._stand_by)):
            if span_ms:
                at_ns, until_ns = (began_ns + each * MILLISECOND_NS for each in span_ms)
                self._world.at(at_ns, self.tools.threads.start, partial(work, until_ns))

    def _restart_fronts(self) -> None:
        """Open the store again and again. The ledger shows if that makes it jump."""
        while not self._cluster.healed:
            self.tools.threads.sleep(FRONT_STARTS_EVERY_S)
            front.open_store(self.tools, self._cluster, self._traffic.ledger.highest_revision)

    def _import(self, until_ns: int) -> None:
        self.counts += run_import(self.tools, self._cluster, self._history, until_ns)

    def _stand_by(self, until_ns: int) -> None:
        successor = Successor.boot("a promoted standby", self.tools, self._cluster)
        window = standby.run_standby(self.tools, self._site, successor.cluster, until_ns)
        self._promoted = self._take_over(successor), window
        self.counts["promotions beside writers"] += not self._cluster.healed

    def _take_over(self, successor: Successor) -> Contents:
        return successor.take_over(self.tools, self._traffic, not self._cluster.case.settings.earlier)

    def finish(self) -> None:
        """After the faults, wait for the tools, and end the clients."""
        self._operator.wait_while(lambda: "a tool has not finished" if len(self.tools.threads) else None)
        self._traffic.finish(self._operator)

    def check(self, points: list[Restored]) -> None:
        """Judge the calls, the recovery points and the standby, and then restore a point."""
        checks = self._traffic.check()
        for point in points:
            is_current = point.name.kind == WHOLE
            if found := restores.store_in(point.image):
                window = point.window if is_current else Window(0, point.window.to_ns)
                checks.check_copy(f"the recovery point {point.name}", found, *window)
                self.counts["points with leases"] += bool(found.leases)
                self.counts["points in a migration"] += STORE in point.image.catalogue.migrations
            elif is_current:
                raise ViolationFound("backup", f"the recovery point {point.name} lacks the store")
        if self._promoted:
            self._judge(checks, "promotions", *self._promoted)
        if whole := [each for each in points if each.name.kind == WHOLE]:
            self._restore(checks, min(whole, key=lambda each: abs(each.window.from_ns - self._halfway_ns)))
        self.counts += checks.counts
        self.counts["keys that a clean-up found"] = self._history.cleaned_keys

    def _restore(self, checks: Checks, point: Restored) -> None:
        for what, restore in (
            ("restored keyspaces", restores.restore_keyspace),
            ("restored clusters", restores.restore_cluster),
        ):
            successor = self._await(what, partial(restore, self.tools, self._cluster, point.image))
            self._judge(checks, what, self._await(what, partial(self._take_over, successor)), point.window)

    def _judge(self, checks: Checks, what: str, found: Contents, window: Window) -> None:
        checks.check_copy(f"one of the {what}", found, *window)
        self.counts.update({what: 1, f"{what} with leases": bool(found.leases)})
