"""Linearizability of read/write registers with distinct written values in O(n log n).

Phillip Gibbons and Ephraim Korach, "Testing Shared Memories", SIAM J. Computing 1997, in the zone formulation
of Wojciech Golab, Xiaozhou Li, Mehul Shah, "Analyzing Consistency Properties for Fun and Profit", PODC 2011.
A cluster is a write and the reads of its value; the initial value has a write before all events. A cluster's
zone spans its earliest completion f and its latest invocation s. It is a forward zone if f < s (the register
must hold the value throughout), otherwise a backward zone. A history is linearizable exactly if:

1. every value read has a write that was invoked before the read completed;
2. no two forward zones overlap;
3. no backward zone lies within a forward zone.
"""

from bisect import bisect_right
from collections.abc import Collection
from itertools import pairwise
from operator import attrgetter
from typing import Any

import msgspec

from comity.checkers.datatypes.base import RegisterView
from comity.checkers.history import Operation
from comity.checkers.linearizability.problem import NEVER, Problem


class _Cluster(msgspec.Struct, gc=False):
    """A write and the reads that returned its value."""

    write_invoked: int
    first_return: int
    """The earliest completion of the write or any of its reads, as an event index."""
    last_invocation: int
    """The latest invocation of the write or any of its reads, as an event index."""
    known_at_event: int
    """The event index from which `last_invocation` is known to belong to this cluster."""


def has_order(problem: Problem, events: int = NEVER) -> bool | None:
    """Return whether the history is linearizable, or None if it is not a plain register with distinct values.

    `events` restricts the check to a prefix of the history, as defined by `prefix_of`.
    """
    clusters = _clusters(problem, events)
    if clusters is None:
        return None
    return not isinstance(clusters, int) and _conflict(clusters.values()) is None


def failing_prefix_length(problem: Problem) -> int:
    """Return the length of a prefix, not necessarily the shortest, that fails. The problem must be
    non-linearizable.
    """
    clusters = _clusters(problem, NEVER)
    if isinstance(clusters, int):
        return clusters + 1
    conflict = _conflict(clusters.values()) if clusters is not None else None
    assert conflict is not None
    return max(max(cluster.first_return, cluster.known_at_event) for cluster in conflict) + 1


def _clusters(problem: Problem, events: int) -> dict[Any, _Cluster] | int | None:
    """Return the clusters by value, or None if the zone algorithm does not apply.

    If a read returned a value not yet written, return that read's completion index instead.
    """
    clusters: dict[Any, _Cluster] = {problem.initial: _Cluster(-1, -1, -1, -1)}
    reads: list[tuple[Any, int, int]] = []
    for action, invoked, completed in zip(problem.actions, problem.invoked, problem.returned, strict=True):
        if action.view is None:
            return None
        if invoked >= events:
            break
        returned = completed if completed < events else NEVER
        if not action.view.writes:
            if returned != NEVER:
                reads.append((action.view.value, invoked, returned))
        elif action.view.value in clusters:
            return None
        else:
            clusters[action.view.value] = _Cluster(invoked, returned, invoked, invoked)
    for operation, action in zip(problem.optional, problem.optional_actions, strict=True):
        # An optional write that was not dropped has been read, or may have been.
        if action.view is None or not action.view.writes or action.view.value in clusters:
            return None
        if operation.invoked >= events:
            break
        invoked = operation.invoked
        clusters[action.view.value] = _Cluster(invoked, NEVER, invoked, invoked)
    for value, invoked, returned in reads:
        cluster = clusters.get(value)
        if cluster is None or returned < cluster.write_invoked:
            return returned
        cluster.first_return = min(cluster.first_return, returned)
        if invoked > cluster.last_invocation:
            cluster.last_invocation = invoked
            cluster.known_at_event = returned
    return clusters


def _conflict(clusters: Collection[_Cluster]) -> tuple[_Cluster, _Cluster] | None:
    """Return two clusters (each a write and its reads) whose zones are both forward and overlap, or of which
    a backward one lies within a forward one. Return None if there are none.
    """
    # An unread indeterminate write has no completion, so it imposes no constraint.
    bound = [cluster for cluster in clusters if cluster.first_return != NEVER]
    forward = [cluster for cluster in bound if cluster.first_return < cluster.last_invocation]
    forward.sort(key=attrgetter("first_return"))
    for one, following in pairwise(forward):
        if one.last_invocation > following.first_return:
            return one, following
    starts = [cluster.first_return for cluster in forward]
    for cluster in bound:
        if cluster.first_return >= cluster.last_invocation:
            place = bisect_right(starts, cluster.last_invocation) - 1
            if place >= 0 and forward[place].last_invocation > cluster.first_return:
                return forward[place], cluster
    return None


def order_of(problem: Problem, events: int) -> list[Operation]:
    """Return a linearization of the first `events` events, which `has_order` must have accepted.

    Clusters are sorted by the start of their zones, each with its write first. A backward zone that starts
    inside a forward zone must end after it, so it can follow it.
    """
    clusters = _clusters(problem, events)
    assert isinstance(clusters, dict)
    known: list[Operation] = []
    keys: list[int] = []
    span = max(problem.invoked, default=0) + 2

    def add(operation: Operation, view: RegisterView) -> None:
        """Append `operation` to `known` and its sort key to `keys`, unless it is a write without a zone."""
        cluster = clusters[view.value]
        if cluster.first_return != NEVER:
            low = min(cluster.first_return, cluster.last_invocation) + 1
            known.append(operation)
            keys.append(low * span + (0 if view.writes else operation.invoked + 1))

    for action, operation, returned in zip(problem.actions, problem.required, problem.returned, strict=True):
        assert action.view is not None
        if operation.invoked >= events:
            break
        if action.view.writes or returned < events:
            add(operation, action.view)
    for operation, action in zip(problem.optional, problem.optional_actions, strict=True):
        assert action.view is not None
        if operation.invoked < events:
            add(operation, action.view)
    return [known[place] for place in sorted(range(len(known)), key=keys.__getitem__)]
