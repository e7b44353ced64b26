"""The load balancers of comity's Python client."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass

from comity.blocks._arguments import integer, key_bytes
from comity.placement.balancers import BALANCERS, ConsistentHashing

__all__ = ["LoadBalancer", "Server"]


@dataclass(slots=True)
class Server:
    """A server and its load, which the caller keeps up to date. All latencies must have the same unit."""

    name: str
    in_flight: int = 0
    """The number of the caller's unanswered requests."""
    observed_latency: float = 1.0
    """The latency that the caller has measured, for `two-choices`."""
    reported_latency: float = 1.0
    """The latency that the server reports over all its clients, for `resource-based`."""


class LoadBalancer:
    """Chooses a server for each request. A `seed` makes the choices repeatable.

    `algorithm` is `two-choices`, `round-robin`, `least-connections`, `consistent-hashing` or
    `resource-based`.
    """

    def __init__(self, algorithm: str = "two-choices", *, seed: int | None = None) -> None:
        if algorithm not in BALANCERS:
            raise ValueError(f"algorithm must be one of {', '.join(BALANCERS)}, not {algorithm!r}")
        self._balancer = BALANCERS[algorithm](random.Random(seed).random)

    def choose(self, servers: Sequence[Server], key: str | bytes | None = None) -> Server:
        """Return one of `servers`. Only `consistent-hashing` uses the request's `key`, and requires it."""
        if not servers:
            raise ValueError("servers must not be empty")
        for server in servers:
            if not isinstance(server, Server):
                raise TypeError(f"servers must be Server objects, such as Server({server!r})")
            integer("in_flight", server.in_flight, low=0)
        if key is None and isinstance(self._balancer, ConsistentHashing):
            raise ValueError("consistent-hashing needs the key of the request")
        return self._balancer.choose(servers, b"" if key is None else key_bytes(key))
