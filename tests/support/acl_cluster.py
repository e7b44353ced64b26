"""Three nodes with users, in virtual time."""

from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

APP = ("on", ">apppw", "~app:*", "+@all", "-@dangerous", "-@admin")
"""The ACL rules of a typical application user: all data commands on its own keys, and no administration."""


class AclCluster(Cluster):
    """A three-node cluster with an unrestricted `default` user and an `app` user that has the `APP` rules."""

    def __init__(self) -> None:
        super().__init__(3)
        settled_cluster(self)
        self.run_ok(1, "ACL", "SETUSER", "app", *APP)

    def run_ok(self, node: int, *words: str | int) -> None:
        """Run a command as the default user and assert that it succeeds."""
        answer = self.call(node, words, within_ms=8000)
        assert answer[:1] != b"-", answer

    def login(self, node: int, user: str = "app", password: str = "apppw") -> int:
        """Open a connection, authenticate it, and return its ID."""
        connection = self.connect(node)
        assert self.ask(node, connection, "AUTH", user, password) == b"+OK\r\n"
        return connection

    def ask(self, node: int, connection: int, *words: str | bytes | int, within_ms: int = 5000) -> bytes:
        """Send a command on the connection and return the raw reply, waiting up to `within_ms` of virtual
        time.
        """
        self.send(node, connection, words)
        for _ in range(within_ms):
            if (node, connection) in self.replies:
                break
            self.run(1)
        return self.received(node, connection)

    def denies(self, *words: str | bytes | int, node: int = 1) -> bool:
        """Run a command as `app` and return whether it is rejected for lack of permission."""
        return self.ask(node, self.login(node), *words).startswith((b"-NOPERM", b"-ERR BY", b"-ERR GET"))

    def is_closed(self, node: int, connection: int) -> bool:
        """Return whether the connection is closed or closing."""
        held = self.hosts[node].clients.connections.get(connection)
        return held is None or held.closing
