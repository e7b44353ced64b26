"""A solution to the exercise in docs/learning/laboratory.md. It handles only Ben-Or's messages.

    comity lab flp deterministic --adversary examples/adversary.py

Nodes a and b hold 1, and c holds 0. Each acts on its own message and the first one that it receives. Only a
receives another report of 1, so only a proposes 1. Then b receives that proposal and keeps 1; c does not, and
takes 0.
"""

from comity.learn.lab.system import Event, System


def choose(system: System) -> Event:
    """Deliver messages phase by phase, and within a phase from the preferred sender first."""
    c, a, b = sorted(system.cores, key=lambda node: system.inputs[node - 1])

    def rank(event: Event) -> tuple[int, bool, bool]:
        proposal = event.message.kind == "proposal"
        first = {a: b, b: a if proposal else c, c: b}
        return event.message.round, proposal, event.sender != first[event.target]

    return min(system.pending, key=rank)
