"""Checks that a linearizable read runs on a state with every entry that was committed before it began.

A history shows a stale read only if one of the missing entries wrote the same key, and was acknowledged.
"""

from collections.abc import Callable
from typing import Any

from comity.node.clients.request import ClientRequest
from comity.node.groups.internal_requests import CATALOGUE_READ
from comity.node.groups.log.reads import ReadIndexRound
from comity.node.groups.log.replica import LogReplica
from comity.replica import LINEARIZABLE
from comity.simulator.errors import ViolationFound


class ReadOracle:
    """Wraps the read path of one replica. `committed_index` tells how far any leader has committed.

    Stale reads go to `found` and the run goes on, because a client's history explains one better.
    """

    def __init__(
        self, replica: LogReplica, committed_index: Callable[[], int], found: list[ViolationFound]
    ) -> None:
        self._replica, self._committed_index, self._found = replica, committed_index, found
        self._least_index: dict[ClientRequest, int] = {}
        reads = replica.reads
        self._submit, self._submit_all = reads.submit, reads.submit_all
        self._begin_round, self._execute = reads._begin_round, reads._execute_alike  # noqa: SLF001
        vars(reads).update(
            submit=self._on_read,
            submit_all=self._on_reads,
            _begin_round=self._on_round,
            _execute_alike=self._on_execute,
        )

    def _note(self, requests: list[ClientRequest]) -> None:
        index = self._committed_index()
        for request in requests:
            if request.level == LINEARIZABLE:
                self._least_index[request] = index
            else:
                self._least_index.pop(request, None)

    def _on_read(self, request: ClientRequest) -> None:
        self._note([request])
        self._submit(request)

    def _on_reads(self, requests: list[ClientRequest]) -> None:
        self._note(requests)
        self._submit_all(requests)

    def _on_round(self) -> ReadIndexRound:
        begun = self._begin_round()
        self._note(begun.reads)  # Later commands of their connections may have joined them.
        return begun

    def _on_execute(self, requests: list[ClientRequest], *rest: Any) -> None:
        replica = self._replica
        applied = replica.machine.applied
        for request in requests:
            index = self._least_index.pop(request, 0)
            # A read of the catalogue may pass entries that wait for indexing.
            if index > applied and not (
                replica.machine.indexes_lag and request.commands[0] is CATALOGUE_READ
            ):
                detail = f"{replica.name}: a read runs at index {applied}, but began after {index} committed"
                self._found.append(ViolationFound("stale-read", detail, replica.context.node))
        self._execute(requests, *rest)
