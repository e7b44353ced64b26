"""Keeps the description of a group's rows up to date in its backend.

A changed description is stored ahead of the replica's next call. So no dump has a client's write in rows that
still call themselves a copy, or that claim an earlier format.
"""

from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from comity.keyspaces.backends.descriptions import COPYING, LIVE, Description, advance, description_of
from comity.keyspaces.catalogue import Catalogue, GroupSpec
from comity.node.runtime.context import NodeContext
from comity.protocols.engine.contract import (
    Claim,
    Engine,
    EngineError,
    Fenced,
    Rejected,
    Unavailable,
    is_attachable,
)


@dataclass(eq=False)
class Describer:
    """Makes a replica's calls to the backend, each after the description that is due."""

    context: NodeContext
    url: str
    claim: Claim
    cluster: str
    _wanted: Description | None = None
    _stored: Description | None = None

    @property
    def is_live(self) -> bool:
        """Whether the rows had the keyspace's current keys in the last catalogue that had the group."""
        return self._wanted is not None and self._wanted.state == LIVE

    def follow(self, catalogue: Catalogue, group: GroupSpec) -> None:
        """Store the description that a new catalogue implies. After a failure, the next call does so."""
        if (wanted := description_of(catalogue, group, self.cluster)) != self._wanted:
            self._wanted = wanted
            self.call(lambda _: None, lambda _: None, lambda _: None)

    def on_commit(self) -> None:
        """Note a script's commit, which may come from a node that has learned of the cutover sooner."""
        if self._wanted is not None and self._wanted.state == COPYING:
            self._wanted = msgspec.structs.replace(self._wanted, state=LIVE)

    def call[Result](
        self,
        call: Callable[[Engine], Result],
        done: Callable[[Result], None],
        failed: Callable[[EngineError], None],
    ) -> None:
        """Ask the I/O driver to call the backend."""
        wanted, claim = self._wanted, self.claim
        if wanted is None or wanted is self._stored:
            self.context.call_engine(self.url, call, done, failed)
            return

        def on_result(result: tuple[bool, Result]) -> None:
            is_stored, value = result
            if is_stored:
                self._stored = wanted
            done(value)

        self.context.call_engine(
            self.url, lambda engine: (_store(engine, claim, wanted), call(engine)), on_result, failed
        )


def _store(engine: Engine, claim: Claim, wanted: Description) -> bool:
    try:
        if is_attachable(engine):
            advance(engine, claim, wanted)
    except Rejected, Fenced:
        return False  # A full or read-only backend must still serve what it can.
    except EngineError as error:
        raise Unavailable(str(error)) from None  # The caller's own request was not sent.
    return True
