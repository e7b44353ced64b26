"""The interface of search for the rest of a node."""

from dataclasses import dataclass

from comity.node.control.index_activation import IndexActivation
from comity.node.control.index_expiry import IndexExpiry
from comity.node.control.stemming import Stemming
from comity.node.dispatch.catalogue_lease import CatalogueLease
from comity.node.dispatch.flushes.destructive import DestructiveRecorder
from comity.node.dispatch.local import Commands
from comity.node.runtime.timers import TimerId
from comity.node.search.aggregate_commands import AggregateCommands
from comity.node.search.aliases import AliasCommands
from comity.node.search.commands import SearchCommands
from comity.node.search.edits import Editor
from comity.node.search.runner import Runner
from comity.node.search.scope import Scopes, prefixes_used_by
from comity.node.search.settings import SEARCH_SETTINGS, search_fields
from comity.node.txn.lua.write_holds import WriteHolds
from comity.replica import NEVER
from comity.store.state.search_snapshots import SWEEP_NS

__all__ = ["SEARCH_SETTINGS", "Search", "prefixes_used_by"]


@dataclass(eq=False)
class Search(Commands):
    """Assembles the `modules` that declare the FT.* commands."""

    activation: IndexActivation
    expiry: IndexExpiry
    stemming: Stemming
    lease: CatalogueLease
    recorder: DestructiveRecorder
    holds: WriteHolds

    def __post_init__(self) -> None:
        common = self.context, self.clients, self.router, self.admission
        self._timer = self.context.timers.register(TimerId.SEARCH_SNAPSHOTS, self._sweep)
        scopes = Scopes(self.admission, self.activation, self.expiry)
        self._runner = runner = Runner(*common, scopes, self.lease, self.holds)
        editor = Editor(*common, self.activation.metadata, self.lease)
        commands = SearchCommands(*common, editor, runner, self.recorder, self.stemming)
        self.expiry.delete_with(commands.empty_idle_index)
        self.modules: tuple[Commands, ...] = (
            commands,
            AggregateCommands(*common, runner),
            AliasCommands(*common, runner.scopes, editor),
        )

    def _sweep(self) -> None:
        """Release the snapshots in this node's replicas that searches have abandoned."""
        now_ns = self.context.now_ns
        tables = [replica.machine.context.search_indexes.snapshots for replica in self.router.log_replicas()]
        for snapshots in tables:
            snapshots.sweep(now_ns)
        self._timer.set(now_ns + SWEEP_NS if any(tables) else NEVER)

    def info_fields(self) -> dict[str, object]:
        """Return the section of INFO."""
        return search_fields(self._runner)
