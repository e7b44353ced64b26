"""A primary-backup test cluster with a stand-in for the metadata group."""

from typing import Any

from tests.support.protocols import log_cluster as logs
from tests.support.protocols.cluster import MS, Node

from comity.protocols.primary_backup import PrimaryBackupCore, PrimaryBackupOptions
from comity.protocols.primary_backup.messages import CODEC
from comity.protocols.primary_backup.view_state import PRIMARY
from comity.replica import View


class Group(logs.Cluster[PrimaryBackupCore]):
    """A group in which each view's members were members of the previous view or were declared caught up in
    it.
    """

    codec, make, default_options = CODEC, PrimaryBackupCore, PrimaryBackupOptions()

    def __init__(self, *arguments: Any, **named: Any) -> None:
        self.declared: set[int] = set()
        super().__init__(*arguments, **named)

    @property
    def commits_are_final(self) -> bool:
        return bool(self.options.sync)

    def end_turn(self, node: Node) -> None:
        super().end_turn(node)
        if self.leads(node):
            self.declared.update(node.core.caught_up)

    def leads(self, node: Node) -> bool:
        """Return whether the node is the primary of the latest view."""
        core: PrimaryBackupCore = node.core
        return (
            node.alive and core.view_state.role is PRIMARY and core.view_state.view.epoch == self.latest.epoch
        )

    def primary(self) -> int:
        """Return the primary of the latest view, or 0 if it has not taken over yet."""
        number = self.latest.nodes[0]
        return number if self.leads(self.nodes[number]) else 0

    def change(
        self,
        nodes: tuple[int, ...],
        joining: tuple[int, ...] = (),
        spread_ns: int = 20 * MS,
        late: tuple[int, ...] = (),
    ) -> None:
        """Issue the next view. Nodes in `late` do not receive it until it is sent again."""
        assert set(nodes) <= {*self.latest.nodes, *self.declared}, "not what a control group may do"
        self.declared = set()
        self.issue_view_with_delays(View(self.latest.epoch + 1, nodes, joining), spread_ns, late)
