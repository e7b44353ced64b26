"""Where the installers put the nodes, the backup and the etcd front on a host."""

from dataclasses import dataclass
from typing import NamedTuple

PROGRAM_DIRECTORY = "/opt/comity/bin"
"""Where a host's `comity` is looked for, before the PATH."""


class Ports(NamedTuple):
    """The ports of a node."""

    redis: int
    peer: int
    admin: int


@dataclass(frozen=True)
class Service:
    """A systemd service. `name` is also its account."""

    name: str
    secrets: str
    settings: str = ""

    @property
    def unit(self) -> str:
        """The path of the unit."""
        return f"/etc/systemd/system/{self.name}.service"

    @property
    def data(self) -> str:
        """The directory that the service writes to."""
        return f"/var/lib/{self.name}"


PORTS = Ports(6379, 6479, 6579)
NODE_SERVICE = Service("comity", "/etc/comity-secrets", "/etc/comity.toml")
BACKUP_SERVICE = Service("comity-backup", "/etc/comity-backup")
BACKUP_OPTIONS_FILE = "/etc/comity-backup.env"
"""The operator's environment variables for the backup, such as a bucket's credentials."""
FRONT_SERVICE = Service("comity-etcd", "/etc/comity-etcd")
"""The etcd front. It starts and stops with `NODE_SERVICE`, whose installer gives it the certificates."""
ETCD_PORT = 2379
CLUSTER_PORT = 6679
MAX_NODES_PER_HOST = 32


class Instance(NamedTuple):
    """One of the places for a node that every host of a cluster has. The first has `PORTS` and
    `NODE_SERVICE`. Each further one has the next ports, and its Redis port in its names.
    """

    offset: int = 0
    per_host: int = 1

    @property
    def is_shared(self) -> bool:
        """Whether the host has other nodes."""
        return self.per_host > 1

    @property
    def ports(self) -> Ports:
        """The ports that every node has."""
        return Ports(*(port + self.offset for port in PORTS))

    @property
    def cluster_port(self) -> int:
        """The port for Redis Cluster clients, or 0. Only nodes that share a host get one."""
        return CLUSTER_PORT + self.offset if self.is_shared else 0

    @property
    def all_ports(self) -> tuple[int, ...]:
        """The ports that the node listens on."""
        return tuple(filter(None, (*self.ports, self.cluster_port)))

    @property
    def service(self) -> Service:
        """The node's service. programs.sh finds it by the form of its name."""
        name = f"{NODE_SERVICE.name}-{self.ports.redis}"
        return Service(name, f"/etc/{name}-secrets", f"/etc/{name}.toml") if self.offset else NODE_SERVICE


ONLY_INSTANCE = Instance()
