"""Load balancers for any objects, with the algorithms of comity's Python client. All are thread-safe."""

import random
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from statistics import fmean
from typing import Any, overload

from comity.blocks._arguments import AnyKey, collection, integer, key_bytes, number, with_weights
from comity.blocks._lock import CopyableLock
from comity.blocks._node_ids import reject_single_address, reject_weighted_pairs
from comity.blocks._subclasses import Subclassable
from comity.parsing.python_arguments import reject_weights
from comity.placement.balancers import BALANCERS, Balancer, RoundRobin
from comity.system.forks import after_fork

__all__ = ["LoadBalancer", "RoundRobinLB", "Server"]


_MAX_WEIGHT = 100
_MIN_LOAD = 1e-9
"""Added to a reported load, so that the calls in flight still count at a server that reports 0."""


@dataclass(slots=True)
class Server:
    """A server for `LoadBalancer.choose`, whose load the caller updates. All latencies have one unit."""

    name: str
    in_flight: int = 0
    """The number of the caller's unanswered requests."""
    observed_latency: float = 1.0
    """The latency that the caller has measured, for `two-choices`."""
    reported_latency: float = 1.0
    """The latency that the server reports over all its clients, for `resource-based`."""

    def __post_init__(self) -> None:
        _check_load(self)


def _check_load(server: Server) -> None:
    integer("in_flight", server.in_flight, low=0)
    for name in ("observed_latency", "reported_latency"):
        latency = getattr(server, name)
        if isinstance(latency, str) or not (latency is None or latency >= 0):
            raise ValueError(f"{name} must be a number from 0 up, not {latency!r}")


@dataclass(slots=True, eq=False)
class _Member[T]:
    server: T
    name: str
    weight: int
    in_flight: int = 0
    load: float | None = None


@dataclass(slots=True)
class _Share[T]:
    """One unit of a member's weight. The algorithms choose among shares, and so need not know of weights."""

    member: _Member[T]
    name: str
    reported_latency: float
    observed_latency: float = 1.0

    @property
    def in_flight(self) -> float:
        return self.member.in_flight / self.member.weight


def _default_name(server: object) -> str:
    name = getattr(server, "name", None)
    if isinstance(name, str):
        return name
    if " at 0x" in str(server):
        raise TypeError(
            "consistent-hashing needs a name that is the same in every process: "
            f"pass name=, a function that returns one for {server!r}"
        )
    return str(server)


def _servers_and_algorithm(arguments: Sequence[Any], named: dict[str, Any]) -> tuple[Any, Any]:
    """Accept the servers and the algorithm by name, or by position in either order."""
    for argument in arguments:
        name = "algorithm" if isinstance(argument, str) else "servers"
        if name in named:
            raise TypeError(f"write LoadBalancer([server, ...], algorithm): {argument!r} is a second {name}")
        named[name] = argument
    if unknown := named.keys() - {"servers", "algorithm"}:
        raise TypeError(f"LoadBalancer takes servers, algorithm, weights, name and seed, not {min(unknown)}")
    return named.get("servers"), named.get("algorithm", "two-choices")


class LoadBalancer[T = Any](Subclassable):
    """`LoadBalancer(servers, algorithm="two-choices")` chooses one of `servers`, any objects, for each call.

    `algorithm` is `two-choices`, `round-robin`, `least-connections`, `consistent-hashing` or
    `resource-based`. `weights` has an integer from 0 to 100 for each server, as a list or a mapping;
    `servers` may also be such a mapping. For `consistent-hashing`, `name` returns a string that identifies a
    server in every process, by default its `name` attribute or its `str`. A `seed` makes the choices
    repeatable.

    Without `servers`, add them later or use `choose`. A method raises `ValueError` for an unknown server.
    """

    @overload
    def __init__(
        self, algorithm: str = ..., *, name: Callable[[T], str] | None = None, seed: int | None = None
    ) -> None: ...

    @overload
    def __init__(
        self,
        servers: Iterable[T],
        algorithm: str = ...,
        *,
        weights: Iterable[int] | Mapping[T, int] | None = None,
        name: Callable[[T], str] | None = None,
        seed: int | None = None,
    ) -> None: ...

    def __init__(
        self,
        *arguments: Any,
        weights: Iterable[int] | Mapping[T, int] | None = None,
        name: Callable[[T], str] | None = None,
        seed: int | None = None,
        **named: Any,
    ) -> None:
        servers, algorithm = _servers_and_algorithm(arguments, named)
        if not isinstance(algorithm, str) or algorithm not in BALANCERS:
            raise ValueError(f"algorithm must be one of {', '.join(BALANCERS)}, not {algorithm!r}")
        if name is not None and not callable(name):
            raise TypeError(f"name must be a function that returns a server's name, not {name!r}")
        if name is not None and algorithm != "consistent-hashing":
            raise ValueError(
                f"{algorithm} uses no name: leave it out, or pass algorithm='consistent-hashing'"
            )
        self._algorithm, self._name, self._lock = algorithm, name or _default_name, CopyableLock()
        generator = random.Random(seed)
        if seed is None:
            after_fork(generator, random.Random.seed)  # Otherwise all workers would make the same choices.
        draw = generator.random
        self._balancer: Balancer = BALANCERS[algorithm](draw)
        if algorithm == "round-robin" and servers is not None:
            self._balancer = RoundRobin(draw, first=0)
        self._members: list[_Member[T]] = []
        self._shares: list[_Share[T]] | None = None
        for server, weight in _weighted(servers, weights):
            self.add_server(server, weight)

    @property
    def servers(self) -> tuple[T, ...]:
        """The servers, in the order in which they were added."""
        with self._lock:
            return tuple(member.server for member in self._members)

    @contextmanager
    def acquire(self, key: AnyKey | None = None) -> Iterator[T]:
        """Choose a server as `next_server` does, and count a call in flight until the `with` block ends.

        It never waits, so it also serves in a coroutine.
        """
        with self._lock:
            member = self._next_member(key)
            member.in_flight += 1
        try:
            yield member.server
        finally:
            with self._lock:
                member.in_flight -= 1

    def next_server(self, key: AnyKey | None = None) -> T:
        """Return a server without counting a call. Raises `LookupError` if none has a weight above 0.

        Only `consistent-hashing` uses the request's `key`, and requires it.
        """
        with self._lock:
            return self._next_member(key).server

    def in_flight(self, server: T) -> int:
        """Return the number of `acquire` blocks that are using a server."""
        with self._lock:
            return self._member(server).in_flight

    def report_load(self, server: T, load: float) -> None:
        """Record a server's load, such as its CPU utilization: a number from 0 up, in one unit for all.

        A server that has not reported counts as average. Raises `ValueError` unless the algorithm is
        `resource-based`.
        """
        if self._algorithm != "resource-based":
            raise ValueError(f"{self._algorithm} ignores reported load: pass algorithm='resource-based'")
        with self._lock:
            self._member(server).load = number("load", load)
            self._shares = None

    def add_server(self, server: T, weight: int = 1) -> None:
        """Add a server. Raises `ValueError` if it is already there."""
        integer("a weight", weight, 0, _MAX_WEIGHT)
        name = self._name(server) if self._algorithm == "consistent-hashing" else ""
        with self._lock:
            for member in self._members:
                if member.server is server or (isinstance(server, Hashable) and member.server == server):
                    raise ValueError(f"{server!r} is listed twice: give it a weight to send it more calls")
                if name and name == member.name:
                    raise ValueError(f"two servers have the name {name!r}")
            self._members.append(_Member(server, name, weight))
            self._shares = None

    def remove_server(self, server: T) -> None:
        """Remove a server. Its calls in flight continue."""
        with self._lock:
            self._members.remove(self._member(server))
            self._shares = None

    def set_weight(self, server: T, weight: int) -> None:
        """Change a server's weight. With 0 it gets no new calls."""
        with self._lock:
            self._member(server).weight = integer("a weight", weight, 0, _MAX_WEIGHT)
            self._shares = None

    def choose(self, servers: Iterable[Server], key: AnyKey | None = None) -> Server:
        """Return one of `servers`, by the load that the caller has recorded in them."""
        servers = collection("servers", servers or ())
        if not servers:
            raise ValueError("servers must not be empty")
        for server in servers:
            if not isinstance(server, Server):
                raise TypeError(
                    f"choose takes Server objects: to balance {server!r}, use LoadBalancer(servers).acquire()"
                )
            _check_load(server)
        with self._lock:
            return self._balancer.choose(servers, self._key(key))

    def _key(self, key: AnyKey | None) -> bytes:
        if key is None and self._algorithm == "consistent-hashing":
            raise ValueError("consistent-hashing needs the key of the request")
        if key is not None and self._algorithm != "consistent-hashing":
            raise ValueError(
                f"{self._algorithm} uses no key: leave it out, or pass algorithm='consistent-hashing'"
            )
        return b"" if key is None else key_bytes(key)

    def _member(self, server: T) -> _Member[T]:
        found = [member for member in self._members if member.server is server]
        found = found or [member for member in self._members if member.server == server]
        if not found:
            raise ValueError(f"{server!r} is not one of the servers")
        return found[0]

    def _next_member(self, key: AnyKey | None) -> _Member[T]:
        if self._shares is None:
            self._shares = _shares(self._members)
        if not self._shares:
            raise LookupError("the balancer has no server with a weight above 0")
        return self._balancer.choose(self._shares, self._key(key)).member

    def __repr__(self) -> str:
        with self._lock:
            calls = sum(member.in_flight for member in self._members)
            servers = [member.server for member in self._members]
            return f"<{type(self).__name__} {self._algorithm} servers={servers} in_flight={calls}>"


class RoundRobinLB[T = Any](LoadBalancer[T]):
    """A `LoadBalancer` that takes its servers in turn, beginning with the first or the heaviest."""

    def __init__(
        self, servers: Iterable[T], *, weights: Iterable[int] | Mapping[T, int] | None = None
    ) -> None:
        servers = servers if isinstance(servers, Collection) else collection("servers", servers)
        super().__init__(servers=servers, algorithm="round-robin", weights=weights)


def _weighted(servers: Any, weights: Any) -> list[tuple[Any, int]]:
    """Pair each server with its weight."""
    if servers is None and weights is None:
        return []
    reject_single_address("servers", servers)
    if weights is None and isinstance(servers, Mapping):
        weights = servers
    if not (weighted := with_weights("servers", servers, weights)):
        raise ValueError("servers must not be empty: use LoadBalancer(algorithm) to add them later")
    if weights is None:
        reject_weighted_pairs("servers", [server for server, _ in weighted])
    elif isinstance(servers, Mapping) and weighted != list(servers.items()):
        reject_weights("servers", servers, "weights takes their place")
    return weighted


def _shares[T](members: Sequence[_Member[T]]) -> list[_Share[T]]:
    """Return the members' shares, interleaved so that round robin sends a heavy server no long burst."""
    average = fmean([member.load for member in members if member.load is not None] or [1.0])
    spread = [((unit + 0.5) / each.weight, unit, each) for each in members for unit in range(each.weight)]
    return [
        _Share(
            member,
            f"{member.name}\0{unit}" if unit else member.name,
            _MIN_LOAD + (average if member.load is None else member.load),
        )
        for _, unit, member in sorted(spread, key=lambda share: share[0])
    ]
