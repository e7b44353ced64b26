"""What a follower does besides sending keys if its source is comity: definitions, and a standby's role."""

import time
from collections.abc import Callable, Collection
from functools import partial
from itertools import count
from types import MappingProxyType
from typing import NamedTuple

from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.databases import database_of
from comity.keyspaces.siblings import max_values
from comity.ops.follow.follower import Duties
from comity.ops.follow.keyspaces import IS_EXTERNAL
from comity.ops.follow.mirror import OWN_USER_STAYS, mirror_keyspaces, open_access, requires_login
from comity.ops.follow.segments.source import SegmentSource
from comity.ops.follow.source import WritesNotBlockedError
from comity.ops.follow.standby import Standby
from comity.ops.importer.indexes import IndexCopier, Indexes, indexes_in
from comity.ops.transfer import shortfalls
from comity.ops.transfer.shortfalls import (
    DROP_SIBLINGS,
    SKIP_EXTERNAL,
    WITHOUT_PASSWORDS,
    ShortfallError,
    Shortfalls,
)
from comity.ops.transfer.stores import describe
from comity.ops.transfer.target import Target

KEYSPACES_EVERY_S = 5.0
"""How often the destination's keyspaces are read again. A change of mode completes in the background."""
SETTLE_ATTEMPTS = 5
SETTLE_S, SETTLE_POLL_S = 30.0, 0.1
"""How long a cutover or promotion waits for changes of the standby's keyspaces, and how often it asks."""


class Consent(NamedTuple):
    """What the operator has accepted of a copy's shortfalls; see `comity.ops.transfer.shortfalls`."""

    accepted: Collection[str] = ()
    known: Shortfalls = MappingProxyType({})
    """The shortfalls that the source's catalogue does not show."""
    if_encrypted: Callable[[], Shortfalls] = dict
    """Returns those that apply once the source turns out to be encrypted."""


class ClusterDuties(Duties):
    """Copies search indexes, and reports what the source's recovery points lack. With `mirrors`, it also
    creates missing keyspaces. Raises `ShortfallError` before the first change, unless there is `consent`.
    """

    def __init__(
        self,
        source: SegmentSource,
        target: Target,
        tell: Callable[[str], None],
        mirrors: bool,
        consent: Consent,
    ) -> None:
        self._consent, self._is_admitted = consent, False
        self._source, self._target, self._tell, self._mirrors = source, target, tell, mirrors
        self._call = partial(target.call, 0)
        self._names: object = None
        """The source's keyspaces when they were last compared."""
        self._compare_at_s = 0.0
        self._problems: list[str] = []
        self._byzantine: set[str] = set()
        """The source's Byzantine keyspaces that have been seen."""
        self._stores: list[bytes] = []
        """The keyspaces of the source's etcd stores."""
        self._copier = IndexCopier(target, owns_indexes=mirrors)
        self._indexes: Indexes | None = None
        self._retry_at_s = 0.0

    def prepare(self) -> None:
        """Give the destination the source's definitions, if it is to have them."""
        if (catalogue := self._source.catalogue()) is None:
            return
        if not self._is_admitted:
            self._admit(catalogue)
            self._is_admitted = True
        if (stores := self._source.stores()) != self._stores:
            self._select_stores(stores)
        if self._mirrors:
            self._mirror_keyspaces(catalogue)
        for name in sorted(self._source.byzantine_keyspaces() - self._byzantine):
            self._byzantine.add(name)
            if not self._target.limits.has_keyspace(name.encode()):
                self._tell(f"warning: the keys of Byzantine keyspace '{name}' are copied as ordinary keys")
        wanted = indexes_in(catalogue)
        if wanted != self._indexes or time.monotonic() >= self._retry_at_s:
            self._copier.copy(wanted)
            self._indexes, self._retry_at_s = wanted, time.monotonic() + KEYSPACES_EVERY_S

    def _select_stores(self, stores: list[bytes]) -> None:
        if self._target.takes_stores:
            self._target.copy_stores(stores)
        else:
            for name in sorted({*stores} - {*self._stores}):
                self._tell(f"not copied: {describe(name)}")
        self._stores = stores

    def _admit(self, catalogue: Catalogue) -> None:
        shortfalls.require_accepted(self._shortfalls(catalogue), self._consent.accepted)

    def _shortfalls(self, catalogue: Catalogue) -> Shortfalls:
        external = ", ".join(sorted(self._source.external_keyspaces()))
        with_siblings = {
            group.keyspace
            for group in catalogue.keyspaces.values()
            if max_values(group.replication, group.options) > 1
            and self._is_selected(group.keyspace, catalogue)
        }
        return {
            **self._consent.known,
            **(self._consent.if_encrypted() if self._source.was_encrypted else {}),
            **shortfalls.of_siblings(with_siblings),
            WITHOUT_PASSWORDS: self._open_access(catalogue),
            SKIP_EXTERNAL: external and f"keyspace {external} is in an external backend, and is left out",
        }

    def _is_selected(self, keyspace: str, catalogue: Catalogue) -> bool:
        return shortfalls.is_selected(keyspace, database_of(catalogue, keyspace), self._target)

    def _open_access(self, catalogue: Catalogue) -> str:
        is_needed = self._target.limits.is_comity and requires_login(catalogue)
        is_open = is_needed and not shortfalls.requires_login(self._target.servers)
        return shortfalls.OPEN_DESTINATION if is_open else ""

    def _mirror_keyspaces(self, catalogue: Catalogue) -> None:
        names = {*catalogue.shard_maps(), *catalogue.desired}
        is_due = names != self._names or time.monotonic() >= self._compare_at_s
        for problem in self._mirror(catalogue, is_due):
            if not problem.endswith(IS_EXTERNAL):
                self._tell(f"warning: {problem}")
        if is_due:
            self._target.limits.read_keyspaces()
            self._names, self._compare_at_s = names, time.monotonic() + KEYSPACES_EVERY_S

    def is_followed(self, database: int, key: bytes) -> bool:
        """Return False for a key in an external backend, which the destination may even share."""
        return not self._source.is_external(database, key)

    def _mirror(self, catalogue: Catalogue, is_due: bool) -> list[str]:
        """Return the new problems."""
        if not is_due:
            return []
        known, self._problems = self._problems, mirror_keyspaces(self._call, catalogue)
        return [problem for problem in self._problems if problem not in known]

    def finish(self, as_of_ms: int) -> None:
        """Compare the search indexes once more."""
        self._copier.forget()
        self._copier.copy(self._indexes or {})
        self._open(as_of_ms)

    def losses(self) -> dict[bytes, str]:
        """Return the definitions that were not copied, and what the recovery point may lack."""
        problems = [each for each in self._problems if not each.endswith((OWN_USER_STAYS, IS_EXTERNAL))]
        found = {b"definition %d" % number: problem for number, problem in enumerate(problems, 1)}
        if SKIP_EXTERNAL not in self._consent.accepted:
            for name in self._source.external_keyspaces():
                found[b"keyspace " + name.encode()] = f"it {IS_EXTERNAL}; {SKIP_EXTERNAL} accepts that"
        if DROP_SIBLINGS not in self._consent.accepted and (catalogue := self._source.catalogue()):
            for name, text in self._source.dropped_siblings().items():
                if self._is_selected(name, catalogue):
                    found[b"siblings in " + name.encode()] = f"{text}; {DROP_SIBLINGS} accepts that"
        return found | ({b"recovery point": self._source.warning} if self._source.warning else {})

    def _open(self, as_of_ms: int) -> None:
        """Open the destination to other writers, if it has rejected them."""


class StandbyDuties(ClusterDuties):
    """Claims the destination as the standby of `name`, and keeps its definitions. Raises `StandbyError`.

    Only a new standby is refused for a shortfall. An established one continues, and its nodes report it.
    """

    can_promote = True

    def __init__(
        self,
        source: SegmentSource,
        target: Target,
        tell: Callable[[str], None],
        name: str,
        replaces: bool,
        consent: Consent,
    ) -> None:
        super().__init__(source, target, tell, True, consent)
        self._standby = Standby(self._call, name, replaces)
        target.greet(self._standby.handshake)
        target.copy_stores([])  # The standby's marks must follow the primary's.
        self._standby.claim()
        self._shortfall = ""
        if not self._standby.is_established():
            self._refuse_unless_accepted(consent.known)  # This need not wait until the source is loaded.
        target.unfinished.is_stored = target.stored_rejections.is_stored = True
        self._outdated: set[int] = set()

    def _admit(self, catalogue: Catalogue) -> None:
        if not self._standby.is_established(catalogue):
            self._refuse_unless_accepted(self._shortfalls(catalogue))

    def _refuse_unless_accepted(self, found: Shortfalls) -> None:
        try:
            shortfalls.require_accepted(found, self._consent.accepted)
        except ShortfallError:
            self._standby.release()
            raise

    def _open_access(self, catalogue: Catalogue) -> str:
        return open_access(self._call, catalogue)

    def _mirror(self, catalogue: Catalogue, is_due: bool) -> list[str]:
        standby, comparisons = self._standby, self._standby.comparisons
        new = standby.mirror(catalogue)
        self._problems = standby.problems
        if standby.comparisons != comparisons:
            self._target.limits.read_keyspaces()
            self._retry_at_s = 0.0
            shortfall = shortfalls.describe(self._shortfalls(catalogue), self._consent.accepted)
            if shortfall not in ("", self._shortfall):
                self._tell(f"warning: the standby is degraded, because {shortfall}")
            self._shortfall = shortfall
        standby.report_shortfall(self._shortfall)
        if outdated := standby.keyspaces.outdated:
            self._copier.forget(lists_again=True)
            self._outdated |= outdated
            outdated.clear()
        return new

    def take_outdated(self) -> set[int]:
        """Return the databases that a drop, swap or change of mode has touched since the last call."""
        outdated, self._outdated = self._outdated, set()
        return outdated

    def settle(self) -> bool:
        """Copy the definitions again, now that the keys and indexes which were in their way are gone."""
        deadline_s = time.monotonic() + SETTLE_S
        for attempt in count(1):
            self._standby.compare_again()
            self.prepare()
            # A command can also fail because the previous change of its keyspace is being cleaned up.
            is_done = not self._standby.is_changing and (attempt >= SETTLE_ATTEMPTS or not self.losses())
            if is_done or time.monotonic() >= deadline_s:
                break
            time.sleep(SETTLE_POLL_S)
        return True

    def report(self, as_of_ms: int) -> None:
        """Tell the standby up to which time it has the data."""
        self._standby.report(as_of_ms)

    def does_primary_answer(self) -> bool:
        """Return whether a node of the primary can be reached."""
        return self._source.primary.answers()

    def block_primary(self) -> bool:
        """Try to block the primary's writes, and return whether that succeeded."""
        try:
            self._source.primary.block()
        except WritesNotBlockedError:
            return False
        return True

    def later_writes(self) -> str:
        """Describe the stored writes that the last complete recovery point lacks, or return ""."""
        return self._source.later_writes()

    def stop_at_last_point(self) -> None:
        """End the source at its last complete recovery point."""
        self._source.stop_at_last_point()

    def _open(self, as_of_ms: int) -> None:
        self._problems = self._standby.promote(as_of_ms)
