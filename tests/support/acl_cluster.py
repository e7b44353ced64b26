"""Three nodes with users, in virtual time."""

from __future__ import annotations

from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

APP = ("on", ">apppw", "~app:*", "+@all", "-@dangerous", "-@admin")
"""A usual one: everything with its own keys, and nothing about the cluster."""


class Guarded(Cluster):
    """The user default may do everything; `app` what is above, in the keys that begin with its name."""

    def __init__(self) -> None:
        super().__init__(3)
        settled_cluster(self)
        self.order(1, "ACL", "SETUSER", "app", *APP)

    def order(self, node: int, *words: str | int) -> None:
        """Have the user default do something that must succeed."""
        answer = self.call(node, words, within_ms=8000)
        assert answer[:1] != b"-", answer

    def login(self, node: int, user: str = "app", password: str = "apppw") -> int:
        """The connection of a client that has logged in."""
        connection = self.connect(node)
        assert self.ask(node, connection, "AUTH", user, password) == b"+OK\r\n"
        return connection

    def ask(self, node: int, connection: int, *words: str | bytes | int, within_ms: int = 5000) -> bytes:
        """What a client is answered."""
        self.send(node, connection, words)
        for _ in range(within_ms):
            if (node, connection) in self.replies:
                break
            self.run(1)
        return self.received(node, connection)

    def denies(self, *words: str | bytes | int, node: int = 1) -> bool:
        """Whether `app` is refused a command, and it is not carried out."""
        return self.ask(node, self.login(node), *words).startswith((b"-NOPERM", b"-ERR BY", b"-ERR GET"))

    def is_closed(self, node: int, connection: int) -> bool:
        """Whether a client is gone, or about to go."""
        held = self.hosts[node].clients.connections.get(connection)
        return held is None or held.closing
