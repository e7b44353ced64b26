"""Nodes with a front beside each."""

import sys

from benchmarks.systems import NODES, Comity
from comity.chaos.ports import free_ports
from comity.ops.processes import ServerProcess, wait_until


class Fronts(Comity):
    """The load goes to the first front, as etcd's goes to one member."""

    def __init__(self, memory_bytes: int = 0, nodes: int = NODES) -> None:
        super().__init__(nodes)
        self.fronts: list[ServerProcess] = []
        self.endpoint = ""
        if memory_bytes:
            settings = self.directory / "comity.toml"
            settings.write_text(f"memory_bytes = {memory_bytes}\n")
            for node in self.cluster.nodes:
                node.command += ["--config", str(settings)]

    def start(self) -> None:
        super().start()
        ports = free_ports(len(self.cluster.nodes))
        for node, port in zip(self.cluster.nodes, ports, strict=True):
            url = f"redis://{node.endpoint.host}:{node.endpoint.redis_port}"
            command = [sys.executable, "-m", "comity", "etcd", "--url", url, "--listen", f"127.0.0.1:{port}"]
            self.fronts.append(ServerProcess("front", command, self.directory / f"front-{port}.log"))
        self.processes += self.fronts
        for front in self.fronts:
            front.start()
        for front in self.fronts:
            try:
                wait_until(front.becomes_ready, 60, "a front to start")
            except TimeoutError as error:
                error.add_note(front.tail())
                raise
        self.endpoint = f"127.0.0.1:{ports[0]}"

    def redis_addresses(self) -> str:
        """Return the Redis addresses of the nodes, with commas between them."""
        return ",".join(f"{node.endpoint.host}:{node.endpoint.redis_port}" for node in self.cluster.nodes)
