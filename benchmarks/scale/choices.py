"""What a user's choices gain or cost. One cluster has a keyspace for each, so all use the same processes."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal, NamedTuple

from benchmarks.cliffs.load import Sample
from benchmarks.cliffs.servers import Server, comity, settle
from benchmarks.scale.load import KEYS, Figures, Round, System, by_slot, reshard, sample

RUN_S = 0.35
KEYSPACES: dict[str, tuple[object, ...]] = {
    "one": (),
    "sixteen": ("SHARDS", 16),
    "leased": ("OPTION", "lease_reads", "true"),
    "chained": ("REPLICATION", "chain"),
}
THREE_SHARDS = "key"
"""The prefix of the keys in `default`, which has three shards because the slot map describes it."""


class Setup(NamedTuple):
    """A load, and where it goes."""

    command: str
    prefix: str = "one"
    to: Literal["leader", "follower", "all nodes", "cluster ports"] = "leader"
    """The clients of a sharded keyspace are at the leader of the keyspace `one`."""
    clients: int = 30
    depth: int = 1


def _for_set_and_get(choice: str, without: Setup, chosen: Setup) -> dict[str, tuple[Setup, Setup]]:
    return {
        f"{choice}: {command}": (without._replace(command=command), chosen._replace(command=command))
        for command in ("SET", "GET")
    }


_SET, _GET, _ALONE = Setup("SET"), Setup("GET"), Setup("SET", clients=1)
_SPREAD, _BY_SLOT = Setup("SET", to="all nodes"), Setup("SET", THREE_SHARDS, "cluster ports")
PAIRS = {
    **_for_set_and_get("Pipelines of 16", _SET, _SET._replace(depth=16)),
    "The leader, not a follower: SET": (_SET._replace(to="follower"), _SET),
    **_for_set_and_get("The leader, 1 client", _ALONE._replace(to="follower"), _ALONE),
    "3 shards, not 1: SET": (_SET, Setup("SET", THREE_SHARDS)),
    "16 shards, not 1: SET": (_SET, Setup("SET", "sixteen")),
    "`lease_reads`: GET": (_GET, Setup("GET", "leased")),
    "`lease_reads`, 1 client: GET": (Setup("GET", clients=1), Setup("GET", "leased", clients=1)),
    **_for_set_and_get("`chain`, clients at all nodes", _SPREAD, _SPREAD._replace(prefix="chained")),
    **_for_set_and_get("Cluster clients on 3 shards", _SPREAD._replace(prefix=THREE_SHARDS), _BY_SLOT),
}
"""The setups without and with each choice."""


def _keys(prefix: str) -> list[bytes]:
    return [key.replace(b"key", prefix.encode()) for key in KEYS]


def _measure(server: Server, setup: Setup) -> Sample:
    server.aim_at_leader("leased" if setup.prefix == "leased" else "one")
    if setup.to == "cluster ports":
        keys = by_slot(server)
    else:
        ports = {"leader": server.ports[:1], "follower": server.ports[1:2], "all nodes": server.ports}
        keys = dict.fromkeys(ports[setup.to], _keys(setup.prefix))
    return sample(server, keys, setup.clients // len(keys), setup.command, setup.depth, RUN_S)


@contextmanager
def with_and_without(system: System, port: int) -> Iterator[Round]:
    """Measure each setup once a round, and reverse their order for the next."""
    setups = [*dict.fromkeys(setup for pair in PAIRS.values() for setup in pair)]

    def run() -> Figures:
        setups.reverse()
        samples = {setup: _measure(server, setup) for setup in setups}
        figures = {}
        for title, (without, chosen) in PAIRS.items():
            for side, setup in (("without", without), ("with", chosen)):
                cpu_us, busiest_us, per_second = samples[setup]
                figures |= {
                    f"{title}, {side} (µs)": cpu_us,
                    f"{title}, {side}, busiest (µs)": busiest_us,
                    f"{title}, {side}, per second": per_second,
                }
            figures[f"{title}, gain"] = samples[without].busiest_us / samples[chosen].busiest_us
        return figures

    with comity(system, port, 3, "--cluster-ports") as server:
        reshard(server, 3)
        server.fill()
        for name, options in KEYSPACES.items():
            server.change("KEYSPACE", "CREATE", name, *options)
            server.prefix = f"{name}:"
            server.fill()
        for name in ("default", "sixteen"):
            server.wait_for_even_leaders(name)
        server.admin("CONFIG", "SET", "comity-balance", "no")  # Leaders must stay where the clients are.
        settle(server)
        yield run
