"""Restores every recovery point and undoes every destructive command, and has the history judge the data.

A restore may begin at any time, so each version of the bucket must also keep what the status has claimed.
"""

import tempfile
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import NamedTuple

import msgspec

from comity.backup.archive import Archive, restorable_points
from comity.backup.before_event import replay_before
from comity.backup.errors import BackupError, OvertakenError
from comity.backup.format import DATA, WHOLE, PackName, RestorePoint
from comity.backup.image import Image
from comity.backup.inventory import take_inventory
from comity.backup.point_order import newest_recovery_point
from comity.backup.replay import read_restore_point, replay
from comity.backup.restore_online import source_keyspaces
from comity.keyspaces import databases
from comity.keyspaces.catalogue import DestructiveEvent
from comity.replica import NEVER
from comity.simulator.errors import ViolationFound
from comity.simulator.faults.damaged_state import PLANTED_KEY
from comity.simulator.faults.wrong_clocks import PROBE_KEY
from comity.store.engines.memory import MemoryEngine
from comity.units import HOUR_S, SECOND_NS
from comity_selftest.backups.bucket import MemoryTarget, Version
from comity_selftest.backups.links import Window
from comity_selftest.backups.machine import SimulatedRuntime
from comity_selftest.backups.site import BackupSite
from comity_selftest.combined.clients import FAR_EXPIRY_MS, address_of, type_of
from comity_selftest.combined.history import STORE, Call, History, Key, State
from comity_selftest.combined.wrong_values import WrongValues
from comity_selftest.model.data import STRING, freeze

CLOCK_MARGIN_NS = 2 * SECOND_NS
"""How much earlier than its retention period a point may expire, since clocks may be a second off."""


class Restored(NamedTuple):
    """A recovery point, its data, and when it was captured."""

    name: PackName
    image: Image
    window: Window


def _contents(image: Image) -> Iterator[tuple[Key, bytes]]:
    for keyspace in image.shard_maps.keys() - {STORE}:
        database = databases.database_of(image.catalogue, keyspace)
        for _, key, cell in image.cells(keyspace):
            name, (content, kind, expires_ms) = key.decode(), freeze(cell)
            if name in (PROBE_KEY, PLANTED_KEY.decode()):  # `WrongValues` judges the latter.
                continue
            if type_of(name) != "p" and expires_ms != (FAR_EXPIRY_MS if type_of(name) == "v" else 0):
                raise ViolationFound("backup", f"{name} is restored with the expiry time {expires_ms}")
            if type_of(name) != "p" or not expires_ms:
                elements = content if kind == STRING else msgspec.msgpack.decode(content)[1][0]
                yield (database, name), repr(elements).encode()


def _keyspace_of(image: Image, database: int, name: str) -> str:
    return databases.keyspace_of(image.catalogue, database) if database else image.keyspace_of(name.encode())


def _stale_keyspaces(image: Image, point: RestorePoint) -> set[str]:
    """Return the keyspaces about which a restore warns."""
    stale = {number for number, share in point.groups.items() if not share.exact or share.cut_off}
    return {name for name, shards in image.shard_maps.items() if stale.intersection(shards.groups)}


class RestoreChecks:
    """Its methods raise `ViolationFound`. `counts` says what they have checked."""

    def __init__(self, site: BackupSite, history: History) -> None:
        self._site, self._history = site, history
        self.counts: Counter[str] = Counter()
        self.wrong_values = WrongValues(site)
        self._restored: dict[PackName, tuple[Image, RestorePoint, State]] = {}
        self._newest_in: dict[PackName, Version] = {}
        self._judged: set[tuple[PackName, Window]] = set()

    @property
    def points(self) -> list[Restored]:
        """What `check_points` has restored."""
        return [Restored(name, each[0], self._site.windows[name]) for name, each in self._restored.items()]

    def _open(self, version: Version) -> Archive:
        site = self._site
        runtime = SimulatedRuntime(site.world, site.machine, site.stream)
        return Archive(MemoryTarget(version.objects), site.key, runtime)

    def check_points(self) -> None:
        """Restore each point from the last version that has it, so that compaction is checked too."""
        until_ns = NEVER
        for version in reversed(self._site.bucket.versions):
            try:
                self._check_version(version, until_ns)
            except BackupError as error:
                if until_ns == NEVER or (self._claimed_ns(until_ns) and not version.is_damaged):
                    detail = f"a restore at {version.at_ns / 1e6:.0f} ms fails: {error}"
                    raise ViolationFound("backup", detail) from None
            until_ns = version.at_ns

    def _claimed_ns(self, before_ns: int) -> int:
        return max((each.covered_ns for each in self._site.claims if each.at_ns < before_ns), default=0)

    def _check_version(self, version: Version, until_ns: int) -> None:
        archive = self._open(version)
        listing = archive.list_packs()
        points = [name._replace(kind=WHOLE) if name.kind != DATA else name for name in listing]
        available = restorable_points(points)
        for name, point in zip(listing, points, strict=True):
            if point in available and name not in self._restored:
                try:
                    self._restore(archive, name)
                except BackupError:
                    if not (version.is_damaged or self._is_half_deleted(name, version, until_ns)):
                        raise
        if version.is_damaged and until_ns != NEVER:
            return
        newest = newest_recovery_point(listing, NEVER, WHOLE)
        if newest not in available or newest not in self._restored:
            raise BackupError(f"the newest recovery point, {newest}, lacks segments")
        self._newest_in.setdefault(newest, version)
        window, claimed_ns = self._site.windows[newest], self._claimed_ns(until_ns)
        if claimed_ns > window.from_ns:
            self._judge(newest, Window(claimed_ns, max(claimed_ns, window.to_ns)))
        if until_ns == NEVER:
            if not take_inventory(archive).has_latest:
                raise BackupError("the status denies that the newest recovery point can be restored")
            if not version.is_damaged:
                self._check_retention(available)

    def _is_half_deleted(self, name: PackName, version: Version, until_ns: int) -> bool:
        """Return whether a point is listed only because a deletion has not yet reached a garbled copy.

        `TargetRules` has checked that the original might go.
        """
        ledger = self._site.bucket.ledger
        held = {each for key, data in version.objects.items() for each in ledger.inside(key, data)}
        return until_ns != NEVER and not any(
            each.name == name and each.needs <= held for each in ledger.segments
        )

    def _check_retention(self, available: Collection[PackName]) -> None:
        """Check that the data of the start of the retention period can still be restored."""
        site = self._site
        start_ns = site.world.now_ns - site.options.keep_s * SECOND_NS + CLOCK_MARGIN_NS
        oldest_ns = min(site.windows[name].from_ns for name in available if name in site.windows)
        if oldest_ns > max(start_ns, site.claims[1].at_ns) and site.cluster.case.checks_clocks:
            raise BackupError(f"the recovery points before {oldest_ns / 1e6:.0f} ms have expired too early")

    def _restore(self, archive: Archive, name: PackName) -> None:
        image = replay(archive, archive.last_listing, name, MemoryEngine())
        self._restored[name] = image, read_restore_point(archive, name), State(_contents(image))
        self.counts["points"] += 1
        self.counts["points in a migration"] += bool(image.catalogue.migrations)
        self.counts["transactions in doubt"] += image.resolved_transactions
        self._judge(name, self._site.windows[name])

    def _judge(self, name: PackName, window: Window) -> None:
        if (name, window) in self._judged:
            return
        self._judged.add((name, window))
        image, point, state = self._restored[name]
        self.wrong_values.check(name, image, point, window.from_ns)
        stale = _stale_keyspaces(image, point)

        def is_covered(write: Call, _: Key) -> bool:
            # A transaction is aborted if the copy of any participant lacks its vote.
            if name.kind != WHOLE and (len(write.action.keys) > 1 or not point.groups[0].exact):
                return False
            return not stale or stale.isdisjoint(self._homes(image, write, write.action.keys[0], window))

        if problem := self._history.mismatch(state, window, is_covered, is_one_instant=name.kind == WHOLE):
            span = f"{window.from_ns / 1e6:.1f} to {window.to_ns / 1e6:.1f} ms"
            raise ViolationFound("backup", f"the recovery point {name}, of {span}, {problem}")

    def _homes(
        self, image: Image, write: Call, key: Key, window: Window, undone: Call | None = None
    ) -> set[str]:
        """Return the keyspaces in which an image may have a written key."""
        numbers = self._history.databases_of(write, key, window, undone)
        return {_keyspace_of(image, number, key[1]) for number in numbers}

    def check_undo(self, event: DestructiveEvent) -> None:
        """Check the parts that `comity restore --before` would report as restored exactly."""
        from comity.ops.restore.undo import parts_of

        if STORE in dict(event.keyspaces):
            raise ViolationFound("reserved", f"event {event.number}, {event.command}, has affected the store")
        call, is_certain = self._cause_of(event)
        undone = call if is_certain else None
        is_prompt = event.number % 2 or self._site.options.keep_s < HOUR_S
        ended_ns = call.ended_ns
        if ended_ns == NEVER and self._site.options.keep_s < HOUR_S:  # At the end, its points have expired.
            ended_ns = call.sent_ns + SECOND_NS
        version = self._version_after(ended_ns if is_prompt else NEVER)
        archive, what = self._open(version), f"the undo of event {event.number}, {event.command},"
        try:
            found = replay_before(archive, archive.list_packs(), event, MemoryEngine())
        except BackupError as error:
            has_expired = version.at_ns > call.sent_ns + self._site.options.keep_s * SECOND_NS
            if self._claimed_ns(call.sent_ns) and not (
                version.is_damaged or has_expired or isinstance(error, OvertakenError)
            ):
                raise ViolationFound("undo", f"{what} fails: {error}") from None
            return
        exact = [part for part in parts_of(found, event, ()) if not part.gap] if found else []
        self.counts["undos" if len(exact) == len(event.keyspaces) else "undos that report a gap"] += 1
        if len(exact) < len(event.keyspaces) and self._is_undisturbed(call):
            raise ViolationFound(
                "undo", f"{what} sent at {call.sent_ns / 1e6:.1f} ms, has a gap without any fault"
            )
        if found is None:
            return
        image, window = found.image, Window(call.sent_ns, call.ended_ns)
        if undone is None or event.command.endswith("KEEP"):  # There may be no effect at which to stop.
            window = Window(call.sent_ns, NEVER)
        names = {name for part in exact for name in source_keyspaces(image, part.keyspace)}
        if problem := self._history.mismatch(
            State(_contents(image)),
            window,
            lambda write, key: names >= self._homes(image, write, key, window, undone),
            is_one_instant=False,
            undone=undone,
        ):
            raise ViolationFound("undo", f"{what} sent at {call.sent_ns / 1e6:.1f} ms, {problem}")

    def _cause_of(self, event: DestructiveEvent) -> tuple[Call, bool]:
        """Return the earliest call that may have caused an event, and whether it was its first attempt."""
        commands = self._history.commands
        if event.address:
            first = f"{event.address.partition(':')[0]}:0"
            return next(each for each in commands if address_of(each.action) == first), event.address == first
        # A replica that runs another node's script does not know the client's address.
        scripts = [
            each for each in commands if (each.action.kind, each.action.command) == ("script", event.command)
        ]
        return scripts[0], len(scripts) == 1

    def _is_undisturbed(self, call: Call) -> bool:
        """Return whether a command has run without faults, while the backup was complete."""
        site = self._site
        is_calm = not site.cluster.case.faults and site.options.keep_s >= HOUR_S
        return is_calm and call.outcome == "ok" and self._claimed_ns(call.sent_ns) > 0

    def _version_after(self, at_ns: int) -> Version:
        """Return the bucket as it was once the status had passed a time, or else at the end."""
        known_ns = next((each.at_ns for each in self._site.claims if each.covered_ns > at_ns), NEVER)
        return next(each for each in reversed(self._site.bucket.versions) if each.at_ns <= known_ns)

    def restore_a_node(self) -> None:
        """Give the point with the most unfinished work to `comity backup verify`, which starts a node."""
        from comity.ops.restore.verification import verify_by_restoring

        def unfinished(name: PackName) -> tuple[int, int]:
            image, _, state = self._restored[name]
            work = len(image.catalogue.migrations) + bool(image.catalogue.swap) + image.resolved_transactions
            return work, len(state.places)

        name = max(self._newest_in, key=unfinished)
        with tempfile.TemporaryDirectory() as folder:
            (target := Path(folder, "target")).mkdir()
            for each, data in self._newest_in[name].objects.items():
                (target / each).write_bytes(data)
            (key_file := Path(folder, "key")).touch(0o600)
            key_file.write_text(self._site.key.hex())
            key = f"file:{key_file}" if self._site.key else ""
            try:
                verify_by_restoring(
                    f"file://{target}", key, "", lambda _: nullcontext(lambda *_: None), all_segments=False
                )
            except BackupError as error:
                raise ViolationFound("restore", str(error).replace(folder, "")) from None
        self.counts["restored nodes"] += 1
