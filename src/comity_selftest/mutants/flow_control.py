"""Mutants of the flow control between nodes."""

from comity.node.runtime.flow.control import FlowControl
from comity.simulator.mutants.mutation import Mutant


def _leave_uncontrolled(self: FlowControl, peer: int, codec_of: object) -> None:
    """Open no `Link`, so that everything is written at once and timers alone decide on resends."""


MUTANTS = (
    Mutant(
        name="resends-flood-link",
        wrong="timers resend what is still queued on a healthy connection, and heartbeats wait behind it",
        rule="a value crosses each link once, and causes no election",
        replacements=((FlowControl, "open", _leave_uncontrolled),),
        workload="load",
        theme="large-values",
    ),
)
