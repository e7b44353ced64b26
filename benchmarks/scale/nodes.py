"""The cost of an operation on more nodes, and on more shards."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from benchmarks.cliffs.servers import Server, comity, settle
from benchmarks.scale.load import KEYS, Figures, KeysByPort, Round, System, by_slot, reshard, sample


@contextmanager
def _clusters(system: System, port: int, *shapes: tuple[int, int]) -> Iterator[list[Server]]:
    """Run a cluster with three replicas for each number of nodes and shards."""
    with ExitStack() as stack:
        servers = []
        for nodes, shards in shapes:
            servers.append(stack.enter_context(comity(system, port, nodes, "--cluster-ports")))
            reshard(servers[-1], shards, "REPLICAS", 3)
            servers[-1].fill()
            port += nodes
        for server in servers:
            server.wait_for_even_leaders()
            server.admin("CONFIG", "SET", "comity-balance", "no")  # These clients follow no redirections.
        yield servers


def _ordinary(server: Server) -> KeysByPort:
    return dict.fromkeys(server.ports, KEYS)


@contextmanager
def nine_nodes(system: System, port: int, clients_per_node: int) -> Iterator[Round]:
    """Compare nine nodes with three. Each node leads one shard. Perfect scaling gives a gain of 3."""

    def run() -> Figures:
        figures = {}
        for kind, keys in (("ordinary", _ordinary), ("cluster", by_slot)):
            for command in ("SET", "GET"):
                three, nine = (sample(each, keys(each), clients_per_node, command) for each in servers)
                figures |= {
                    f"{kind} {command}, 3 nodes (µs)": three.cpu_us,
                    f"{kind} {command}, 9 nodes (µs)": nine.cpu_us,
                    f"{kind} {command}, busiest of 9 (µs)": nine.busiest_us,
                    f"{kind} {command}, gain": three.busiest_us / nine.busiest_us,
                }
        return figures

    with _clusters(system, port, (3, 3), (9, 9)) as servers:
        yield run


@contextmanager
def many_shards(system: System, port: int) -> Iterator[Round]:
    """Compare 256 shards with 16, on three nodes. 32 ordinary clients use one node."""

    def run() -> Figures:
        figures = {}
        for command in ("GET", "SET"):
            few, many = (sample(each, {each.ports[0]: KEYS}, 32, command).cpu_us for each in servers)
            figures |= {
                f"{command}, 16 shards (µs)": few,
                f"{command}, 256 shards (µs)": many,
                f"{command}, 256 / 16": many / few,
            }
        for server in servers:
            settle(server, 5)
        return figures

    with _clusters(system, port, (3, 16), (3, 256)) as servers:
        yield run
