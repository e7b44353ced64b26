"""Groups of primary-backup, and a stand-in for the control group that keeps its rule."""

from __future__ import annotations

from typing import Any

from tests.support.protocols import log_cluster as logs
from tests.support.protocols.cluster import MS, Node

from comity.protocols.primary_backup import PrimaryBackupCore, PrimaryBackupOptions
from comity.protocols.primary_backup.messages import CODEC
from comity.protocols.primary_backup.view_state import PRIMARY
from comity.replica import View


class Group(logs.Cluster[PrimaryBackupCore]):
    """The nodes of the next view are members of the last one, or were declared caught up in it."""

    codec, make, usual = CODEC, PrimaryBackupCore, PrimaryBackupOptions()

    def __init__(self, *arguments: Any, **named: Any) -> None:
        self.declared: set[int] = set()
        super().__init__(*arguments, **named)

    @property
    def certain(self) -> bool:
        return bool(self.options.sync)

    def end_turn(self, node: Node) -> None:
        super().end_turn(node)
        if self.leads(node):
            self.declared.update(node.core.caught_up)

    def leads(self, node: Node) -> bool:
        """Whether it is the primary of the view in force."""
        core: PrimaryBackupCore = node.core
        return node.alive and core.role is PRIMARY and core.view_state.view.epoch == self.latest.epoch

    def primary(self) -> int:
        """The node that leads the current view, 0 where it does not yet."""
        number = self.latest.nodes[0]
        return number if self.leads(self.nodes[number]) else 0

    def change(
        self,
        nodes: tuple[int, ...],
        joining: tuple[int, ...] = (),
        spread_ns: int = 20 * MS,
        late: tuple[int, ...] = (),
    ) -> None:
        """The control group gives out the next view; those in `late` do not hear of it before they are told
        again."""
        assert set(nodes) <= {*self.latest.nodes, *self.declared}, "not what a control group may do"
        self.declared = set()
        self.spread(View(self.latest.epoch + 1, nodes, joining), spread_ns, late)
