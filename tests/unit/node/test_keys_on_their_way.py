"""Registers take two writes of a key in any order, and answer two reads so: a move has one under way."""

from __future__ import annotations

import pytest

from comity.node.served.register_runs import Part
from comity.node.served.registers import Registers
from comity.simulator.generate import case_of, run_case


def test_a_key_is_not_brought_again_while_it_is_on_its_way(monkeypatch: pytest.MonkeyPatch) -> None:
    ask, overlaps = Registers._ask, list[bool]()

    def watched(served: Registers, part: Part) -> None:
        if part.owner.run.connection.importing and part.args[0] == b"SET":
            overlaps.append(
                any(part.key == each.key for run in served.runs.values() for each in run.asked.values())
            )
        ask(served, part)

    monkeypatch.setattr(Registers, "_ask", watched)
    assert run_case(case_of(251, protocol="quorum")).violation is None
    assert set(overlaps) == {False}
