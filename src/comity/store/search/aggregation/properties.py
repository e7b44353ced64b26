"""Gives the properties of an aggregation their slots, and collects the columns that shards must read.

A name gets a new slot whenever it gets a new meaning. So shards can load everything at the start, wherever
LOAD stands. As in Redis, a reply shows every property that was named since the last GROUPBY.
"""

from collections.abc import Sequence

from comity.store.errors import CommandError
from comity.store.search.aggregation.batches import Column, Origin
from comity.store.search.limits import MAX_RETURNED, MAX_RETURNED_PATH_BYTES
from comity.store.search.options import over_limit, shown
from comity.store.search.sources import DIALECT_WITH_ALL_MATCHES, SOURCES
from comity.store.state.index_definition import Definition

WHOLE_SLOT = -2


class Properties:
    """The properties at the stage that is being parsed. The methods raise `CommandError`."""

    def __init__(self, definition: Definition, dialect: int) -> None:
        self.slots: dict[bytes, int] = {}
        self.columns: list[Column] = []
        self._on, self._dialect = definition.on, dialect
        self._fields = {field.name: field for field in definition.fields}
        self._unloaded: set[bytes] = set()
        """The names that stand for sort values, which LOAD replaces."""
        self._next_slot = self._path_bytes = 0
        self._is_grouped = self._loads_all = False

    def define(self, name: bytes) -> int:
        """Return a new slot for a name."""
        if self._next_slot >= MAX_RETURNED:
            raise over_limit(b"the number of properties", MAX_RETURNED)
        self._unloaded.discard(name)
        self.slots[name] = self._next_slot
        self._next_slot += 1
        return self.slots[name]

    def add_column(self, name: bytes, origin: Origin, source: bytes) -> None:
        """Define a property that the shards supply."""
        self.columns.append(Column(self.define(name), origin, source))

    def slot_of(self, name: bytes, error: bytes, may_load: bool = True) -> int:
        """Find a property. Without `may_load`, a field that has not been loaded must be SORTABLE."""
        if name not in self.slots and not self._is_grouped and (field := self._fields.get(name)):
            if self._loads_all and self._on == "HASH":
                self._load_string(name)
            elif field.is_sortable:
                self.add_column(name, Origin.SORTABLE, name)
                self._unloaded.add(name)
            elif may_load:
                self.load(name, name)
        if name not in self.slots:
            raise CommandError(error % shown(name))
        return self.slots[name]

    def load(self, source: bytes, name: bytes) -> None:
        """Add an item of LOAD, unless its name is taken."""
        self._check_ungrouped()
        if name in self.slots and name not in self._unloaded:
            return
        if source.startswith(b"$"):
            self._path_bytes += len(source)
            if self._path_bytes > MAX_RETURNED_PATH_BYTES:
                raise over_limit(b"the length of the paths of LOAD in bytes", MAX_RETURNED_PATH_BYTES)
            SOURCES[self._on].is_single(source)  # Rejects a malformed path.
        field = self._fields.get(source)
        is_stored = field is not None and field.is_sortable and not field.sorts_in_lower_case
        uses_stored = is_stored and (self._on == "HASH" or self._dialect >= DIALECT_WITH_ALL_MATCHES)
        self.add_column(name, Origin.SORTABLE if uses_stored else Origin.DOCUMENT, source)

    def load_all(self) -> None:
        """Add LOAD *."""
        self._check_ungrouped()
        if not self._loads_all:
            self.columns.append(Column(WHOLE_SLOT, Origin.WHOLE, b""))
        self._loads_all = True
        for name in sorted(self._unloaded) if self._on == "HASH" else ():
            self._load_string(name)

    def _load_string(self, name: bytes) -> None:
        """Define a field after LOAD *, which does not affect one that has another name in the hash."""
        field = self._fields[name]
        if field.identifier == name:
            self.add_column(name, Origin.STRING, name)
        else:
            self.add_column(name, Origin.SORTABLE if field.is_sortable else Origin.DOCUMENT, name)

    def regroup(self, names: Sequence[bytes]) -> None:
        """Replace all properties with those of a GROUPBY."""
        self.columns = [each for each in self.columns if each.origin is not Origin.WHOLE]
        self.slots, self._next_slot, self._is_grouped = {}, 0, True
        for name in names:
            if name in self.slots:
                raise CommandError(b"Property `%b` specified more than once" % shown(name))
            self.define(name)

    def _check_ungrouped(self) -> None:
        if self._is_grouped:
            raise CommandError(b"LOAD cannot be applied after projectors or reducers")
