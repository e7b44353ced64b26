"""Keyspaces that a node's settings name: the leader of the control group creates those that are missing.

Settings are read once, when a node starts, and so they are looked at once: a keyspace that this node has
seen in the catalogue since is settled, and may be changed or dropped by command. Until then its keys are
refused here, or they would go to `default` and be out of reach once it is created.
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
"""Between two attempts: what is missing, such as members, may come."""


@dataclass(eq=False)
class StaticKeyspaces:
    """The keyspaces that this node's settings name."""

    context: NodeContext
    control: ControlGroup
    protocols: Mapping[str, AnyProtocol]
    settings: Mapping[str, KeyspaceSpec]
    nodes: Members
    """Where new groups may be."""
    admission: Admission

    def __post_init__(self) -> None:
        self.missing: dict[bytes, None] = dict.fromkeys(name.encode() for name in self.settings)
        """Names that are not in the catalogue yet."""
        self.errors: dict[str, str] = {}
        """By name, why a keyspace is not there, or not what the settings ask for."""
        self._queue: list[str] = []
        self._trying = False
        self._again_ns = 0

    @property
    def due_ns(self) -> int:
        """When `consider` wants to be called although nothing else happens."""
        if not self.missing or self._trying or not self._may:
            return NEVER
        return self.context.now_ns if self._queue else self._again_ns

    @property
    def _may(self) -> bool:
        return self.control.ready and self.control.leads and self.context.format >= WITH_SHARDS

    @property
    def closed(self) -> str:
        """Why keys of keyspaces that are missing are refused."""
        names = ", ".join(name.decode() for name in self.missing)
        return (
            f"TRYAGAIN keyspaces in this node's configuration are not created yet: {names}; see comity status"
        )

    def settle(self) -> None:
        """Compare with the catalogue of now, which is not an old one."""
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
        """Create the next one that is missing, if it is on this node to do so."""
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
        """For /status: what became of each keyspace of the settings."""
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
    """The same change where there is no such keyspace, none where there is."""

    def careful(catalogue: Catalogue) -> Catalogue:
        known = catalogue.has(name) or name in catalogue.desired or name in catalogue.migrations
        return catalogue if known else edit(catalogue)

    return careful
