"""Keyspaces declared in the node's configuration. The metadata leader creates those that are missing.

The configuration is read only at startup. Once this node has seen a declared keyspace in the catalogue,
commands may alter or drop it. Until then its keys are rejected, because they would be stored in `default` and
become unreachable when the keyspace is created.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from comity.formats import resp
from comity.formats.versions import WITH_SHARDS
from comity.keyspaces.catalogue import Catalogue, KeyspaceError, find
from comity.keyspaces.creation import Edit, KeyspaceSpec, creation_edit, describe_mismatch
from comity.keyspaces.migrations import Members, state_of
from comity.keyspaces.options import AnyProtocol
from comity.node.control.metadata_group import ControlGroup
from comity.node.dispatch.admission import Admission
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.context import NodeContext
from comity.replica import NEVER

AGAIN_NS = 1000 * MILLISECOND_NS
"""The interval between attempts to create a keyspace. A failure, such as too few members, may be
temporary.
"""


@dataclass(eq=False)
class StaticKeyspaces:
    """Creates the keyspaces that this node's configuration declares, and reports mismatches."""

    context: NodeContext
    control: ControlGroup
    protocols: Mapping[str, AnyProtocol]
    settings: Mapping[str, KeyspaceSpec]
    nodes: Members
    """Returns the candidate nodes for a new group."""
    admission: Admission

    def __post_init__(self) -> None:
        self.missing: dict[bytes, None] = dict.fromkeys(name.encode() for name in self.settings)
        """The declared keyspaces that this node has not seen in the catalogue yet."""
        self.errors: dict[str, str] = {}
        """The reason why each failed keyspace is missing or differs from its declaration."""
        self._queue: list[str] = []
        self._trying = False
        self._again_ns = 0

    @property
    def due_ns(self) -> int:
        """The time of the next creation attempt; NEVER if this node has none to make."""
        if not self.missing or self._trying or not self._may:
            return NEVER
        return self.context.now_ns if self._queue else self._again_ns

    @property
    def _may(self) -> bool:
        return self.control.ready and self.control.leads and self.context.format >= WITH_SHARDS

    @property
    def closed(self) -> str:
        """The error for commands on keys of a declared keyspace that does not exist yet."""
        names = ", ".join(name.decode() for name in self.missing)
        return (
            f"TRYAGAIN keyspaces in this node's configuration are not created yet: {names}; see comity status"
        )

    def settle(self) -> None:
        """Mark declared keyspaces that now exist, and record mismatches. The catalogue must be up to date."""
        for name in [name.decode() for name in self.missing]:
            if not self.control.catalogue.has(name):
                continue
            found = find(self.control.catalogue, name)
            del self.missing[name.encode()]
            reason = describe_mismatch(self.protocols, found, self.settings[name])
            self.errors.pop(name, None)
            if reason:
                self._failed(
                    name, f"it {reason}; nothing was changed: see KEYSPACE ALTER, or change the settings"
                )

    def consider(self) -> None:
        """Create the next missing keyspace, if this node leads the metadata group."""
        if not self.missing or self._trying or not self._may:
            return
        if not self._queue:
            if self.context.now_ns < self._again_ns:
                return
            self._again_ns = self.context.now_ns + AGAIN_NS
            self._queue = [name.decode() for name in self.missing]
        if self.admission.refusal(self.control.directory.default, write=True) is not None:
            self._queue.clear()
            return
        name = self._queue.pop(0)
        if name.encode() in self.missing:
            self._create(name)

    def _create(self, name: str) -> None:
        try:
            edit = creation_edit(
                self.protocols,
                self.control.members.voters,
                self.nodes,
                self.control.driver,
                self.settings[name],
            )
        except KeyspaceError as error:
            self._failed(name, str(error))
            return

        def done(reply: bytes) -> None:
            self._trying = False
            if reply != resp.OK and name.encode() in self.missing:
                self._failed(name, reply[1:].strip().decode("utf-8", "replace").removeprefix("ERR "))

        self._trying = True
        careful = unless_there(name, edit)
        self.control.change(careful, f"keyspace '{name}'", lambda found: found.has(name), done)

    def _failed(self, name: str, reason: str) -> None:
        if self.errors.get(name) != reason:
            self.errors[name] = reason
            self.context.note("keyspace of the settings failed", keyspace=name, reason=reason)

    def status(self) -> dict[str, dict[str, str]]:
        """Return the state of each declared keyspace, for /status."""
        said = {}
        for name in self.settings:
            catalogue = self.control.catalogue
            found = find(catalogue, name) if catalogue.has(name) else None
            said[name] = {
                "state": "missing" if found is None else state_of(catalogue, name),
                "replication": found.replication if found is not None else "",
                "level": found.level if found is not None else "",
                "error": self.errors.get(name, ""),
            }
        return said


def unless_there(name: str, edit: Edit) -> Edit:
    """Wrap a catalogue edit so that it does nothing if the named keyspace exists or is being created."""

    def careful(catalogue: Catalogue) -> Catalogue:
        known = catalogue.has(name) or name in catalogue.desired or name in catalogue.migrations
        return catalogue if known else edit(catalogue)

    return careful
