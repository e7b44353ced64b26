"""A migration keeps one import per key in flight, because leaderless replicas may reorder requests."""

import pytest
from tests.support.found_cases import without_server_switches

from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.groups.keyed.requests import KeyedSubRequest
from comity.simulator.generate import case_of, run_case


@pytest.mark.slow
def test_key_is_not_imported_again_while_a_request_for_it_is_in_flight(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    execute, overlaps = KeyedReplica._execute, list[bool]()

    def recording_execute(group: KeyedReplica, part: KeyedSubRequest) -> None:
        if part.batch.client_request.connection.is_internal and part.args[0] == b"SET":
            overlaps.append(
                any(
                    part.key == each.key
                    for run in group.pending_requests.values()
                    for each in run.in_flight.values()
                )
            )
        execute(group, part)

    monkeypatch.setattr(KeyedReplica, "_execute", recording_execute)
    assert run_case(without_server_switches(case_of(251, protocol="quorum"))).violation is None
    assert set(overlaps) == {False}
