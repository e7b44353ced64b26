"""The messages of `comity.node.groups.log.confirmations`."""

from typing import Annotated

import msgspec

KIND_TERM_QUERY = 200
"""A `TermQuery`."""
KIND_TERM_REPORT = 201
"""A `TermReport`."""
CONFIRMATION_KINDS = frozenset({KIND_TERM_QUERY, KIND_TERM_REPORT})


class TermQuery(msgspec.Struct, frozen=True, array_like=True):
    """Asks whether the receiver's replicas are in the sender's terms. An empty one measures the latency."""

    name: tuple[int, int, int]
    """The sender's incarnation, a request ID, and the time of sending on its monotonic clock."""
    nodes: list[int]
    """The sender, and all nodes whose answers it waits for."""
    terms: list[tuple[int, int]]
    """Pairs of a group ID and a term."""


class TermReport(msgspec.Struct, frozen=True, array_like=True):
    """The response to the `TermQuery` with the same name."""

    name: tuple[int, int, int]
    answers: list[Annotated[int, msgspec.Meta(ge=-1)]]
    """For each group of the query, the result of `comity.protocols.raft.shared_reads.answer`."""
