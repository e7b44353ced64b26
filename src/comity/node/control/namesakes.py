"""Tells the operator when a keyspace moves into a backend that has other keys of its name."""

from dataclasses import dataclass, field
from functools import partial

from comity.keyspaces.backends.datasets import Dataset, describe_namesakes, namesakes
from comity.keyspaces.catalogue import ENGINE, Catalogue, with_decision
from comity.node.runtime.context import NodeContext


@dataclass(eq=False)
class NamesakeCheck:
    """Looks once at the backend of each such migration. Runs in the controller."""

    context: NodeContext
    _checked: set[tuple[str, str]] = field(default_factory=set)
    _notices: list[str] = field(default_factory=list)

    def next_change(self, catalogue: Catalogue) -> Catalogue | None:
        """Start the checks that are due. Return the catalogue with a finding among its decisions, or None."""
        moves = {
            (name, move.desired.options["url"])
            for name, move in catalogue.migrations.items()
            if move.targets and move.desired.replication == ENGINE
        }
        for name, url in sorted(moves - self._checked):
            if not any(group.options.get("url") == url for group in catalogue.groups_of(name)):
                find = partial(namesakes, catalogue, name, url)
                self.context.call_engine(url, find, partial(self._on_found, name, url), lambda _: None)
        self._checked = moves
        return with_decision(catalogue, self.context.wall_ms, self._notices.pop()) if self._notices else None

    def _on_found(self, name: str, url: str, found: list[Dataset]) -> None:
        if found:
            text = describe_namesakes(name, url, [each.id for each in found])
            self.context.log_event("backend has other keys", keyspace=name, reason=text)
            self._notices.append(f"{name}: {text}")
