"""Tells the model which steps a case's commands on search indexes stand for, and which indexes exist."""

from __future__ import annotations

from collections.abc import Iterable

from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.indexes import indexes_of
from comity.simulator.generated.queries import CreateIndex, Search
from comity.simulator.generated.steps import Disconnect, Pipeline, Step, wire
from comity.simulator.model.data import Key
from comity.simulator.model.history import SearchHistory
from comity.simulator.rounds.observer import MODELLED_DATABASES
from comity.simulator.settings import Case


class SearchSteps:
    """The steps of a case that create or search indexes, by the words of their commands."""

    def __init__(self, case: Case) -> None:
        self._indexes: dict[tuple[bytes, ...], CreateIndex] = {}
        self._searches: dict[tuple[bytes, ...], Search] = {}
        for each in case.rounds:
            self._add([*each.setup, *(step for session in each.sessions for step in session.steps)])

    def _add(self, steps: Iterable[Step]) -> None:
        for step in steps:
            match step:
                case CreateIndex():
                    self._indexes[tuple(wire(step)[0])] = step
                case Search():
                    self._searches[tuple(wire(step)[0])] = step
                case Pipeline(inner):
                    self._add(inner)
                case Disconnect(unanswered) if unanswered:
                    self._add([unanswered])

    def history(self, before: Catalogue, after: Catalogue) -> SearchHistory:
        """Return the history of a round that began and ended with these catalogues."""
        return SearchHistory(self._indexes_in(before), self._indexes_in(after), self._indexes, self._searches)

    def _indexes_in(self, catalogue: Catalogue) -> dict[Key, CreateIndex]:
        return {
            (database, each.name): self._indexes[b"FT.CREATE", each.name, *each.arguments]
            for database in range(MODELLED_DATABASES)
            for each in indexes_of(catalogue, database)
        }
