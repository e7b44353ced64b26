"""Lamport, vector and hybrid clocks that keep their own time. All are thread-safe.

Their times are plain data, which `json.dumps` takes as it is. The rules are those of the immutable values in
`comity.clocks`.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import timedelta
from typing import Any, NoReturn, Self

from comity import clocks
from comity.blocks._arguments import clock_function, duration_ns, in_seconds, integer
from comity.blocks._lock import CopyableLock
from comity.blocks._logged_call import LOGGED_CALL
from comity.blocks._node_ids import NodeId, checked_id, node_key
from comity.clocks import Causality, ClockDriftExceeded, HybridTime, LamportTime
from comity.clocks.fields import canonical_id
from comity.units import SECOND_NS

__all__ = ["Causality", "ClockDriftExceeded", "HybridClock", "LamportClock", "VectorClock", "VectorTime"]

_SYSTEM_CLOCK = time.time
"""The default of `clock`, also if a test replaces `time.time` later."""
_MAX_TIME = (1 << 64) - 1
_STAMP_DIGITS = len(str(_MAX_TIME))
type _Counts = Mapping[Any, int] | list[int] | clocks.VectorClock


class _ScalarClock:
    def __init__(self, node_id: NodeId | None) -> None:
        self._node_id = None if node_id is None else checked_id("node_id", node_id)
        self._time, self._lock = 0, CopyableLock()

    @property
    def node_id(self) -> int | str | None:
        """The ID of this clock's node, if it has one."""
        return self._node_id

    @property
    def time(self) -> int:
        """The time of the latest event, or 0 before the first."""
        return self._time

    def increment(self) -> int:
        """Count a local event, such as sending a message, and return its time."""
        return self._advance(None)

    def update(self, received_time: int | str) -> int:
        """Count the receipt of another clock's time or stamp, and return a time that is later than both."""
        if isinstance(received_time, str):
            digits, _, node = received_time.partition("@")
            if not (node and len(digits) == _STAMP_DIGITS and digits.isdecimal()):
                raise ValueError(f"received_time must be an integer or a stamp(), not {received_time!r}")
            received_time = int(digits)
        return self._advance(integer("received_time", received_time, 0, _MAX_TIME - 1))

    def stamp(self) -> str:
        """Count a local event, and return a string that sorts by its time and then by node ID.

        Nodes with different IDs never return the same stamp. Raises `ValueError` without a `node_id`.
        """
        if self._node_id is None:
            raise ValueError(f"a stamp needs a node ID: create the clock as {type(self).__name__}(node_id)")
        self._lock.reject_if_inherited(self._node_id)
        return f"{self.increment():0{_STAMP_DIGITS}}@{self._node_id}"

    def _advance(self, received: int | None) -> int:
        with self._lock:
            self._time = self._next(received)
            return self._time

    def _next(self, received: int | None) -> int:
        raise NotImplementedError

    def _to_parts(self) -> tuple[Any, ...]:
        """Return what a replicated object stores."""
        return self._node_id, self._time

    @classmethod
    def _from_parts(cls, parts: tuple[Any, ...]) -> Self:
        self = cls(parts[0])
        self._time = parts[1]
        return self

    def __repr__(self) -> str:
        return f"<{type(self).__name__} node_id={self._node_id!r} time={self._time}>"


class LamportClock(_ScalarClock):
    """A counter that gives an event a higher time than all its causes (Lamport 1978).

    Only `stamp` needs `node_id`.
    """

    def __init__(self, node_id: NodeId | None = None) -> None:
        super().__init__(node_id)

    def _next(self, received: int | None) -> int:
        own = LamportTime(self._time, 0)
        return (own.tick() if received is None else own.receive(LamportTime(received, 0))).counter


class HybridClock(_ScalarClock):
    """A Lamport clock that stays close to physical time (Kulkarni and others 2014).

    A time is also the nanoseconds since 1970, to within 66 microseconds. `clock` returns the seconds since
    1970. `update` raises `ClockDriftExceeded`, and changes nothing, if a time is more than `max_drift_s`
    ahead of `clock`. Only `stamp` needs `node_id`.
    """

    def __init__(
        self,
        node_id: NodeId | None = None,
        *,
        max_drift_s: float | timedelta = 1.0,
        clock: Callable[[], float] = _SYSTEM_CLOCK,
    ) -> None:
        super().__init__(node_id)
        self._max_drift_ns = duration_ns("max_drift_s", in_seconds(max_drift_s))
        self._clock = clock_function(clock)
        self._now_ns()

    def _next(self, received: int | None) -> int:
        own, now_ns = HybridTime.unpack(self._time), self._now_ns()
        if (
            self._clock is _SYSTEM_CLOCK and LOGGED_CALL.get() is not None
        ):  # The copies share no physical time.
            now_ns = HybridTime.unpack(max(self._time, received or 0)).wall_ns
        if received is None:
            return own.tick(now_ns).pack()
        return own.receive(now_ns, HybridTime.unpack(received), self._max_drift_ns).pack()

    def _to_parts(self) -> tuple[Any, ...]:
        if self._clock is not _SYSTEM_CLOCK:
            raise TypeError("it has a clock function; use its time")
        return *super()._to_parts(), self._max_drift_ns

    @classmethod
    def _from_parts(cls, parts: tuple[Any, ...]) -> Self:
        self = super()._from_parts(parts)
        self._max_drift_ns = parts[2]
        return self

    def _now_ns(self) -> int:
        now_s = self._clock()
        if not 0 <= now_s * SECOND_NS <= _MAX_TIME:
            raise ValueError(f"clock must return the seconds since 1970, as time.time does, not {now_s!r}")
        return round(now_s * SECOND_NS)


def _vector(counts: object) -> clocks.VectorClock:
    if isinstance(counts, VectorTime):
        return counts._value  # noqa: SLF001
    if isinstance(counts, clocks.VectorClock):
        return counts
    if isinstance(counts, list):
        counts = dict(enumerate(counts))
    if not isinstance(counts, Mapping):
        raise TypeError(
            f"a vector time maps node IDs to counts, like a clock's `time` or its decoded JSON: {counts!r}"
        )
    checked: dict[Any, int] = {
        node_key("a node ID", node): integer(f"the count of node {node}", count, 0, _MAX_TIME)
        for node, count in counts.items()
    }
    if len(checked) < len(counts):
        raise ValueError(f"a vector time has two counts for one node: {counts!r}")
    return clocks.VectorClock.of(checked)


class VectorTime(dict[int | str, int]):
    """The time of a `VectorClock`: a read-only `dict` of the number of events seen from each node.

    `counts` is a mapping, such as a time that came back from JSON, or a list for the nodes 0, 1, 2 and so on.
    Comparisons take those forms too. An absent node counts as 0, and the IDs 1 and "1" name the same node.

    `a < b` means that a happened before b. As with sets, the order is partial: concurrent times are neither
    less, greater nor equal, so `sorted` and `max` do not order them.
    """

    def __init__(self, counts: _Counts) -> None:
        # `dataclasses.asdict` copies a dict by passing its class an iterator of pairs.
        given: object = counts
        self._value = _vector(dict(given) if isinstance(given, Iterator) else given)
        super().__init__(self._value.entries)

    def compare(self, other: _Counts) -> Causality:
        """Return whether this time is before, after, equal to or concurrent with `other`."""
        return self._value.compare(_vector(other))

    def merge(self, other: _Counts) -> VectorTime:
        """Return the earliest time that includes the events of both."""
        return VectorTime(self._value.merge(_vector(other)))

    def __getitem__(self, node: NodeId) -> int:
        return super().get(node_key("a node ID", node), 0)

    def get(self, node: NodeId, default: Any = None, /) -> Any:
        """Return a node's count, or `default` if it is 0."""
        return self[node] or default

    def __contains__(self, node: object) -> bool:
        try:
            key = node_key("a node ID", node)
        except TypeError, ValueError:
            key = None
        return super().__contains__(canonical_id(node)) or super().__contains__(key)

    def __eq__(self, other: object) -> bool:
        try:
            return self._value == _vector(other)
        except TypeError, ValueError:
            return NotImplemented

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(self._value)

    def __lt__(self, other: _Counts) -> bool:
        return self._value < _vector(other)

    def __le__(self, other: _Counts) -> bool:
        return self._value <= _vector(other)

    def __gt__(self, other: _Counts) -> bool:
        return self._value > _vector(other)

    def __ge__(self, other: _Counts) -> bool:
        return self._value >= _vector(other)

    def _reject(self, *arguments: Any, **named: Any) -> NoReturn:
        raise TypeError("a VectorTime is read-only: use merge(), or a VectorClock's increment() and update()")

    # `a | b` would let the lower of two counts win.
    __or__ = __ror__ = __ior__ = __setitem__ = __delitem__ = _reject
    clear = pop = popitem = setdefault = update = _reject

    def __reduce__(self) -> tuple[Any, ...]:
        return VectorTime, (dict(self),)

    def __repr__(self) -> str:
        return f"VectorTime({super().__repr__()})"


class VectorClock:
    """A clock whose times tell whether two events are ordered or concurrent (Fidge 1988, Mattern 1989).

    Nodes may join at any time. With `num_nodes`, the nodes are 0 to `num_nodes - 1`, and any other raises
    `ValueError`.
    """

    def __init__(self, node_id: NodeId, num_nodes: int | None = None) -> None:
        self._node_id = checked_id("node_id", node_id)
        self._key: Any = node_key("node_id", node_id)
        self._num_nodes = None if num_nodes is None else integer("num_nodes", num_nodes)
        self._check_nodes([self._key])
        self._value, self._lock = clocks.VectorClock(), CopyableLock()

    @property
    def node_id(self) -> int | str:
        """The ID of this clock's node."""
        return self._node_id

    @property
    def time(self) -> VectorTime:
        """The time of the latest event."""
        return VectorTime(self._value)

    @property
    def clock(self) -> list[int]:
        """`time` as a new list with a count for each node. Only a clock with `num_nodes` has it."""
        if self._num_nodes is None:
            raise AttributeError("only a clock with num_nodes has a list of counts: use `time`")
        counts = self.time
        return [counts[node] for node in range(self._num_nodes)]

    def increment(self) -> VectorTime:
        """Count a local event, such as sending a message, and return its time."""
        self._lock.reject_if_inherited(self._node_id)
        with self._lock:
            self._value = self._value.tick(self._key)
            return self.time

    def update(self, received_clock: _Counts) -> VectorTime:
        """Count the receipt of another clock's time, and return a time that is later than both.

        The time may have any form that `VectorTime` takes.
        """
        received = _vector(received_clock)
        self._check_nodes(received.nodes())
        self._lock.reject_if_inherited(self._node_id)
        with self._lock:
            self._value = self._value.receive(self._key, received)
            return self.time

    def _to_parts(self) -> tuple[Any, ...]:
        """Return what a replicated object stores."""
        return self._node_id, self._num_nodes, self._value.entries

    @classmethod
    def _from_parts(cls, parts: tuple[Any, ...]) -> Self:
        self = cls(*parts[:2])
        self._value = clocks.VectorClock(parts[2])
        return self

    def _check_nodes(self, nodes: Iterable[int | str]) -> None:
        if self._num_nodes is None:
            return
        for node in nodes:
            if isinstance(node, str) or not 0 <= node < self._num_nodes:
                raise ValueError(
                    f"node {node!r} is not one of the nodes 0 to {self._num_nodes - 1}: "
                    "omit num_nodes to use any IDs"
                )

    def __repr__(self) -> str:
        return f"<VectorClock node_id={self._node_id!r} time={dict(self.time)}>"
