"""The cluster format of disposable processes, which the description of their database 0 decides.

One write to that row finalizes an upgrade. A process that finds it raises the descriptions of its other
databases, and only then uses the format. Meanwhile, processes of one release work side by side in two
formats, as the nodes of a cluster do until each has applied the change.

An idle process of an earlier release leaves no trace, so only the operator can finalize. The description
records for how long the new release has run, which tells the status when that is overdue.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from operator import attrgetter

from comity.keyspaces.backends.descriptions import Description, add_upgrade_time, raise_format
from comity.node.control.metadata_group import MetadataGroup
from comity.node.runtime.context import NodeContext
from comity.protocols.engine.contract import Engine, EngineError
from comity.replica import NEVER
from comity.units import SECOND_NS

POLL_INTERVAL_NS = 5 * SECOND_NS
STORE_INTERVAL_S = 300
"""How often the running time of an upgrade is stored."""


@dataclass(eq=False)
class SharedFormat:
    """Raises the stored format, and notices when another process has done so. In a cluster, it is idle."""

    context: NodeContext
    metadata: MetadataGroup
    newest_format: int
    stored_format: int = 0
    """The format that all databases of this process are known to have, or 0 before the first look."""
    _poll_ns: int = 0
    _description: Description | None = None
    """That of database 0, when it was last read."""
    _unstored_ns: int = 0
    """The sum of the intervals between the polls that have found `_description`."""

    @property
    def running_s(self) -> int:
        """For how long any process of a newer release has used the stored format."""
        stored_s = (self._description.upgrade_s or 0) if self._description else 0
        return stored_s + self._unstored_ns // SECOND_NS

    @property
    def deadline_ns(self) -> int:
        """When the stored format is next read."""
        is_behind = self.context.is_disposable and self.context.format < self.newest_format
        return self._poll_ns if is_behind and self.metadata.ready else NEVER

    def tick(self) -> None:
        """Read the stored format if that is due. The health checks report a failing backend."""
        if self.context.now_ns >= self.deadline_ns:
            self._poll_ns = NEVER
            self.raise_to(0, self._on_polled, self._schedule_poll)

    def _on_polled(self) -> None:
        """Count one interval. Of several processes, only the first to store its count succeeds."""
        self._schedule_poll()
        before, seconds = self._description, self._unstored_ns // SECOND_NS
        self._unstored_ns += POLL_INTERVAL_NS
        if before is not None and seconds >= STORE_INTERVAL_S:
            first = min(self.metadata.catalogue.keyspaces.values(), key=attrgetter("number"))
            store = partial(add_upgrade_time, name=first.space, before=before, seconds=seconds)
            self.context.call_engine(first.options["url"], store, lambda _: None, lambda _: None)

    def _schedule_poll(self, _: object = None) -> None:
        self._poll_ns = self.context.now_ns + POLL_INTERVAL_NS

    def raise_to(self, lowest: int, done: Callable[[], None], failed: Callable[[EngineError], None]) -> None:
        """Give all databases the format of database 0, and at least `lowest`."""
        first, *others = sorted(self.metadata.catalogue.keyspaces.values(), key=attrgetter("number"))
        in_use = self.context.format

        def store(engine: Engine) -> Description:
            found = raise_format(engine, first.space, lowest)
            if found.format > in_use:
                for group in others:
                    raise_format(engine, group.space, found.format)
            return found

        def on_stored(found: Description) -> None:
            self.stored_format = max(self.stored_format, found.format)
            if found != self._description:
                self._description, self._unstored_ns = found, 0
            done()

        self.context.call_engine(first.options["url"], store, on_stored, failed)
