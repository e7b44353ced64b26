"""The throughput cost of security features: ACL key patterns, TLS on all ports, and encryption at rest.

Only one cluster runs at a time, because idle nodes would use some of the CPU.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from benchmarks.load import Load
from benchmarks.rows import Row
from benchmarks.systems import Comity, System
from benchmarks.throughput import Throughput

KEY = "BENCHMARK_DISK_KEY"
TITLES = {
    "set64-secured": "SET without, with TLS, with encryption, 64 clients",
    "set64-users": "SET by a user who may use some keys only",
    "get64-secured": "GET (linearizable) without, with TLS, with encryption, 64 clients",
    "get64-users": "GET by that user",
}


class Plain(Comity):
    """A cluster without TLS or encryption, whose default user has all permissions."""

    def start(self) -> None:
        """Start the cluster and create a user that is restricted to a key pattern."""
        super().start()
        with self.cluster.node(1).client(10.0) as client:
            client.execute_command("ACL", "SETUSER", "app", "on", ">secret", "~key:*", "+@read", "+@write")

    def run(self, row: str, operations: int) -> Load | None:
        """Run a workload, as the restricted user if the row's name ends in -users."""
        self.login = ["--user", "app", "-a", "secret"] if row.endswith("-users") else []
        return super().run(row, operations)


class Tls(Comity):
    """A cluster with TLS for peers and clients, and authenticated clients."""

    name = "tls"

    def __init__(self) -> None:
        super().__init__(secure=True)
        login = self.cluster.login
        self.login = ["--tls", "--cacert", login.ca, "--user", login.user, "-a", login.password]


class Encrypted(Comity):
    """A cluster with encryption at rest."""

    name = "encrypted"

    def __init__(self) -> None:
        os.environ.setdefault(KEY, secrets.token_hex(32))
        super().__init__(options=["--encryption-key", f"env:{KEY}"])


SYSTEMS: dict[str, Callable[[], System]] = {system.name: system for system in (Plain, Tls, Encrypted)}
# In a shorter warm-up, TLS handshakes would dominate the rate that sizes the measured run.
ROWS = [
    Row(name, title, (Plain.name,) if name.endswith("-users") else tuple(SYSTEMS), min_operations=10_000)
    for name, title in TITLES.items()
]


def run(
    rounds: int,
    seconds: float,
    log: Callable[[str], None],
    beside: Mapping[str, Callable[[], System]],
) -> tuple[dict[str, str], dict[str, Any]]:
    """Return the versions, and summaries by row and system. `beside` adds systems, such as an
    earlier commit.
    """
    systems = {**SYSTEMS, **beside}
    rows = [row if row.name.endswith("-users") else replace(row, systems=tuple(systems)) for row in ROWS]
    throughput = Throughput(1, seconds, log, systems)
    names = list(systems)
    for number in range(rounds):
        turn = number % len(names)
        for name in names[turn:] + names[:turn]:
            # Alternate the row order, because later rows see a different disk state.
            throughput.run(rows[::-1] if number % 2 else rows, [name])
    return throughput.versions, throughput.summaries(rows)
