"""A mutant that makes overload look like an outage."""

from __future__ import annotations

from comity.node.clients.admission_window import AdmissionWindow
from comity.node.runtime.deadlines import Deadlines
from comity.simulator.mutants.mutation import Mutant


def always_has_room(self: AdmissionWindow) -> bool:
    """Admit every request at once."""
    return True


def ignore_progress(self: Deadlines, queued_ns: int) -> None:
    """Count every deadline from the request's arrival."""


MUTANTS = (
    Mutant(
        name="overload-times-out",
        wrong="A node admits all pipelined writes at once, and their time in its queue counts as a failure",
        rule="An overloaded shard makes clients wait, without errors",
        replacements=(
            (AdmissionWindow, "has_room", always_has_room),
            (Deadlines, "on_progress", ignore_progress),
        ),
        load="overload",
    ),
)
