"""Registers take two writes of a key in any order, and answer two reads so: a move has one under way."""

from __future__ import annotations

import pytest

from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.groups.keyed.requests import KeyedSubRequest
from comity.simulator.generate import case_of, run_case


def test_a_key_is_not_brought_again_while_it_is_on_its_way(monkeypatch: pytest.MonkeyPatch) -> None:
    ask, overlaps = KeyedReplica._execute, list[bool]()

    def watched(served: KeyedReplica, part: KeyedSubRequest) -> None:
        if part.owner.run.connection.importing and part.args[0] == b"SET":
            overlaps.append(
                any(part.key == each.key for run in served.runs.values() for each in run.in_flight.values())
            )
        ask(served, part)

    monkeypatch.setattr(KeyedReplica, "_execute", watched)
    assert run_case(case_of(251, protocol="quorum")).violation is None
    assert set(overlaps) == {False}
