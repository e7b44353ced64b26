"""Starts backup processes as a supervisor would, and records what they store and report."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from comity.backup.archive import ENCRYPTED, PLAIN, Archive
from comity.backup.errors import BackupError, DamageError
from comity.backup.format import PARTIAL, Entries, Pack, PackName, parse_pack_name
from comity.backup.housekeeping import Housekeeper
from comity.backup.service import Plan, Service
from comity.backup.spool import Spool
from comity.node.runtime.messages.backup import CLUSTER_ID_SETTING, SESSION_ID_SETTING, Progress
from comity.replica import SeededRng
from comity.simulator.errors import ViolationFound
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.settings import Backup
from comity.units import MILLISECOND_NS, SECOND_NS
from comity_selftest.backups.bucket import Bucket, BucketClient
from comity_selftest.backups.conduct import Conduct
from comity_selftest.backups.links import SimulatedNodes, Window
from comity_selftest.backups.machine import Machine, SimulatedRuntime
from comity_selftest.backups.rules import Pass, TargetRules
from comity_selftest.backups.steps import StepFailures
from comity_selftest.harness.blocking_client import BlockingClient

CLUSTER_ID = "simulated"
SPOOL = Path("spool")
SNAPSHOT_MARGIN_S = 2
RESTART_NS = 200 * MILLISECOND_NS


class Claim(NamedTuple):
    """At `at_ns`, the status said that the target has all writes that were acknowledged by `covered_ns`."""

    at_ns: int
    covered_ns: int


class BackupSite:
    """A bucket, and two machines of which one is meant to run the backup."""

    def __init__(self, cluster: Cluster, options: Backup) -> None:
        self.cluster, self.options, self.world = cluster, options, cluster.world
        self.stream = SeededRng(cluster.case.seed, "backup")
        self.steps = StepFailures(cluster)
        self.bucket = Bucket(self.world, self.stream, self.steps)
        self.conduct = Conduct(cluster) if cluster.case.is_strict else None
        if cluster.case.is_strict:
            self.bucket.rules = TargetRules(self.world, self.bucket.ledger, options.keep_s)
        self.cluster_id = CLUSTER_ID
        self.key = b"k" * 32 if options.is_encrypted else b""
        self.machine, self.other_machine = Machine("a"), Machine("b")
        self.processes: dict[Machine, BackupProcess] = {}
        self.unreachable: list[int] = []
        self.windows: dict[PackName, Window] = {}
        """When each recovery point was truly captured."""
        self.claims = [Claim(0, 0)]
        self.status, self.status_ns = Progress(), 0
        self.on_barrier: Callable[[], None] = lambda: None
        self.on_segment: Callable[[], None] = lambda: None

    def start(self) -> None:
        """Start a process on `machine`, unless one is running there."""
        if self.machine not in self.processes:
            self.processes[self.machine] = BackupProcess(self)

    def kill(self, machine: Machine) -> None:
        """End a machine's process at once."""
        if process := self.processes.pop(machine, None):
            process.runtime.threads.kill()
            process.nodes.close()

    def check_leftovers(self) -> None:
        """Check a backup that has caught up. Raises `ViolationFound`."""
        process = self.processes.get(self.machine)
        if not (self.conduct and process and process.service):
            return
        files = set(filter(None, map(parse_pack_name, self.machine.sizes(SPOOL))))
        if left := files.difference(process.service.spool.queued):
            raise ViolationFound("retention", f"{min(left)} has stayed in the spool")
        points = [each for each in self.bucket.ledger.segments if each.is_whole]
        first, last, interval_s = points[0], points[-1], self.options.snapshot_s
        is_due = interval_s and last.at_ns - first.at_ns > (interval_s + SNAPSHOT_MARGIN_S) * SECOND_NS
        if is_due and all(last.bases.get(group, base) == base for group, base in first.bases.items()):
            self.conduct.require_fault("has replaced none of its first snapshots")


class _WatchedArchive(Archive):
    on_segment: Callable[[PackName, Pack, bytes], None]

    def encode(self, name: str, value: object, headers: tuple[bytes, bytes] = (PLAIN, ENCRYPTED)) -> bytes:
        data = super().encode(name, value, headers)
        if isinstance(value, Pack) and (parsed := parse_pack_name(name)):
            self.on_segment(parsed, value, data)
        return data


class _WatchedService(Service):
    bucket: Bucket
    client: BucketClient

    def clean_up(self, housekeeper: Housekeeper, now_ms: int) -> str:
        bucket = self.bucket
        start = Pass(bucket.world.now_ns, now_ms, self.packer.run, bucket.ledger.objects)
        self.client.listed_ns = start.at_ns
        error = super().clean_up(housekeeper, now_ms)
        if bucket.rules and not error:
            bucket.rules.check_pass(start)
        return error


class _RegistrationError(BackupError):
    """The process could not become the cluster's backup."""


class BackupProcess:
    """One `comity backup run`."""

    def __init__(self, site: BackupSite) -> None:
        self._site = site
        self.runtime = SimulatedRuntime(site.world, site.machine, site.stream)
        self.nodes = SimulatedNodes(
            site.cluster, self.runtime, site.options.delays_us, site.unreachable, site.on_barrier, site.steps
        )
        if site.conduct and site.bucket.rules:
            self.nodes.on_poll, self.nodes.on_clock = site.conduct.on_poll, site.bucket.rules.on_clock
        self._session = ""
        self.service: Service | None = None
        self.runtime.start(self._main)

    def _log(self, text: str) -> None:
        self._site.cluster.record_event(0, f"backup on {self.runtime.machine.name}: {text}")

    def _main(self) -> None:
        site = self._site
        try:
            self.service = self._create_service()
            self.service.run(self._on_status)
            self._log("exits")
            if site.conduct:
                site.conduct.on_exit()
        except BackupError as error:
            self._log(f"fails: {error}")
            if site.conduct and isinstance(error, _RegistrationError):
                site.conduct.require_fault("could not register")
                site.conduct.failed_starts += 1
            elif site.conduct:
                site.conduct.explain("has failed", str(error))
        site.world.after(0, site.kill, self.runtime.machine)
        site.world.after(RESTART_NS, site.start)

    def _create_service(self) -> Service:
        site, options = self._site, self._site.options
        client = BucketClient(site.bucket, self.runtime)
        archive = _WatchedArchive(client, site.key, self.runtime)
        archive.on_segment = self._on_segment
        try:
            archive.reserve_for_cluster(site.cluster_id)
        except DamageError:
            archive.target.delete(["label"])  # As the error tells the operator to.
            raise
        spool = Spool(archive, SPOOL, options.spool_bytes)
        session = self._session = f"{self.runtime.host_ms() // 1000}_{site.stream.below(1 << 32):08x}"
        earlier = self._register(session)
        if site.bucket.rules:
            site.bucket.rules.session = session
        self._log(f"starts as {session}")
        plan = Plan(
            options.keep_s, options.snapshot_s, options.verify_s, options.rate, point_ms=options.point_ms
        )
        verify = partial(_read_all_segments, Archive(client, site.key, self.runtime), site.steps)
        seeds = list(self.nodes.numbers)
        service = _WatchedService(self.nodes, seeds, session, spool, plan, verify, self._log, earlier)
        service.bucket, service.client = site.bucket, client
        return service

    def _register(self, session: str) -> Progress | None:
        """Become the cluster's backup, and return the status of the previous one."""
        cluster = self._site.cluster
        node = self._site.stream.pick(list(cluster.processes))
        client = BlockingClient(cluster, node, "backup:1", self.runtime.event())
        change = "CONFIG", "SET", CLUSTER_ID_SETTING, self._site.cluster_id, SESSION_ID_SETTING, session
        replies = client.call(("COMITY.BACKUP",), change)
        client.close()
        if replies is None or not all(isinstance(each, bytes) for each in replies):
            raise _RegistrationError(f"node {node} is unavailable")
        earlier: Progress | None = msgspec.json.decode(replies[0], type=Progress | None)
        return earlier

    def _on_segment(self, name: PackName, pack: Pack, data: bytes) -> None:
        site, at_ns = self._site, self._site.world.now_ns
        if pack.moment is not None:
            site.windows[name] = self.nodes.windows[name.at_ms]
            at_ns = site.windows[name].from_ns
        if site.conduct:
            earlier = site.bucket.ledger.segments
            if earlier and name.number == 1:
                site.conduct.explain("has begun a new run")
            # The first copy, and the snapshot of a group without a base, may take any time.
            shares = pack.moment.groups.values() if pack.moment and name.kind == PARTIAL else ()
            if shares and all(each.base for each in shares) and any(each.is_whole for each in earlier):
                site.conduct.require_fault("has stored a partial recovery point")
            if any(isinstance(piece, Entries) and not piece.entries for piece in pack.pieces):
                site.conduct.require_fault("has started a log over")
            site.bucket.ledger.add(name, pack, data, self._session, at_ns)
        site.on_segment()

    def _on_status(self, status: Progress) -> None:
        site = self._site
        if self.runtime.machine is site.machine:
            site.status, site.status_ns = status, site.world.now_ns
        if site.conduct and site.bucket.rules:
            site.conduct.check_status(status)
            if status.newest_ms and status.checked_age_ms is not None:
                checked_ns = site.world.now_ns - (status.checked_age_ms + 1) * MILLISECOND_NS
                site.bucket.rules.check_claim(self._session, status.newest_ms, checked_ns)
        window = self.nodes.windows.get(status.newest_ms)
        if window and window.from_ns > site.claims[-1].covered_ns:
            site.claims.append(Claim(site.world.now_ns, window.from_ns))


def _read_all_segments(reader: Archive, steps: StepFailures) -> str:
    """Stand in for the test restore, which is another process with a real disk."""
    if steps.strike("test restore", "failed"):
        return "the test restore has run out of space"
    try:
        reader.verify_packs(list(reader.list_packs()), lambda *_: None)
    except BackupError as error:
        return str(error)
    return ""
