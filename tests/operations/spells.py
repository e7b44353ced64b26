"""The time in which one node of three is in a bad state, and what the tools must do meanwhile."""

import itertools
import re
import threading
import time

from tests.operations.history import Finding
from tests.operations.sites import Node, Site
from tests.support.bad_nodes import CUT_OFF, DEAD, FAR_BEHIND, HUNG, REFUSED

STEP = re.compile(r"(?i)\b(start|restart|reconnect|rebuild|remove|wait)\b|comity status")
UNEXPLAINED_FAILURES = 4
"""Fewer may be due to an election, or to another action."""
TOOL_LIMIT_S = 40.0
"""It is less than the patience of the actions that wait for the node."""


def states_of(seed: int, site: Site):
    """Return the states that a site can have, without end. Seeds begin with different ones."""
    states = (CUT_OFF, FAR_BEHIND, DEAD) if site.proxy else (DEAD, HUNG, REFUSED)
    return itertools.islice(itertools.cycle(states), seed // 6 % len(states), None)


class Spell:
    def __init__(self, node: Node, state: str) -> None:
        self.node, self.state = node, state
        self.witnesses: set[Witness] = set()
        """The tools for which the node must stay as it is."""
        self.healed = threading.Event()

    def is_explained_by(self, text: str) -> bool:
        name = rf"\bnodes? (\d+, )*{self.node.number}\b|{re.escape(self.node.endpoint.redis_address)}"
        return bool(re.search(name, text) and STEP.search(text))

    def await_witnesses(self) -> None:
        for each in list(self.witnesses):
            if not each.released.wait(max(0, each.began_s + TOOL_LIMIT_S - time.monotonic())):
                raise Finding(f"{each.name} takes over {TOOL_LIMIT_S:g} s while {self}")

    def __str__(self) -> str:
        return f"node {self.node.number} is {self.state}"


class Witness:
    """Follows a tool's attempts. If they begin in a spell, one must work, or name the node and a step."""

    def __init__(self, spell: Spell | None, name: str, counts) -> None:
        self._spell, self.name, self._counts, self._failures = spell, name, counts, 0
        self.began_s, self.released = time.monotonic(), threading.Event()

    def __enter__(self) -> Witness:
        if self._spell:
            self._spell.witnesses.add(self)
        return self

    def __exit__(self, kind, *_) -> None:
        if self._spell and not kind:
            self._counts[f"tools that worked with a node {self._spell.state}"] += 1
        self.released.set()

    def on_failure(self, text: str) -> None:
        """Wait for the end of the spell if the error advises that."""
        if not (spell := self._spell) or spell.healed.is_set():
            return
        self._failures += 1
        if spell.is_explained_by(text):
            self._counts[f"tools that named a node {spell.state}"] += 1
            self._spell = None
            self.released.set()
            spell.healed.wait()
        elif self._failures == UNEXPLAINED_FAILURES:
            raise Finding(f"while {spell}, {self.name} fails without naming it and a step: {text[-600:]}")
