"""The probe's client connections, which distinguish definite failures from unknown outcomes."""

from collections.abc import Hashable
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from comity.checkers import Outcome
from comity.client.adapter import without_client_info
from comity.node.clients.probe_traffic import PROBE_NAME
from comity.ops.login import current
from comity.ops.outcomes import connection_usable, outcome_of

SESSION_COMMAND = "COMITY.SESSION"
TIMEOUT_S = 1.0
"""The reply timeout. It is short, so that the probe sends more requests to a partitioned node while the
partition lasts.
"""


class DefiniteFailureError(Exception):
    """The command was definitely not executed."""


class IndeterminateError(Exception):
    """The command may or may not have been executed."""


def connect_as_probe(address: str, timeout_s: float, database: int = 0) -> Any:
    """Return a connected client that the node leaves out of its statistics.

    The node recognizes the probe by its first command, so one HELLO replaces the handshake of redis-py. The
    client must be closed after a connection error, because it would reconnect without that HELLO.
    """
    host, _, port = address.rpartition(":")
    login = current()
    options = login._replace(password="").for_redis | without_client_info()
    client: Any = redis.Redis(
        host=host.strip("[]"),
        port=int(port),
        protocol=2,
        decode_responses=True,
        socket_connect_timeout=1.0,
        socket_timeout=timeout_s,
        single_connection_client=True,
        retry=Retry(NoBackoff(), 0),
        **options,
    )
    credentials = ("AUTH", login.user or "default", login.password) if login.password else ()
    try:
        client.execute_command("HELLO", "2", *credentials, "SETNAME", PROBE_NAME)
        if database:
            client.execute_command("SELECT", database)
    except redis.RedisError:
        client.close()
        raise
    return client


class Session:
    """A connection to one node. Each reconnect starts a new client session."""

    def __init__(self, node: int, address: str, database: int = 0) -> None:
        self.node = node
        self.address = address
        self.database = database
        self.generation = 0
        """The number of calls to `close`. It tells connections apart, because session guarantees hold only
        within one connection.
        """
        self._client: Any = None

    def execute(self, *args: str) -> Any:
        """Send a command and return the reply. Raise `DefiniteFailureError` or `IndeterminateError` if it
        fails.
        """
        try:
            if self._client is None:
                self._client = connect_as_probe(self.address, TIMEOUT_S, self.database)
        except (redis.RedisError, OSError) as error:
            raise DefiniteFailureError(str(error)) from error
        try:
            return self._client.execute_command(*args)
        except redis.RedisError as error:
            if not connection_usable(error):
                self.close()
            if outcome_of(error) is Outcome.FAIL:
                raise DefiniteFailureError(str(error)) from error
            raise IndeterminateError(str(error)) from error

    @property
    def client(self) -> Hashable:
        """The (node ID, generation) pair that identifies this session in a recorded history."""
        return self.node, self.generation

    def clone(self) -> Session:
        """Return a new, unconnected session for the same node and database."""
        return Session(self.node, self.address, self.database)

    def close(self) -> None:
        """Close the connection. The next command starts a new session."""
        client, self._client = self._client, None
        self.generation += 1
        if client is not None:
            client.close()


class RoamingSession:
    """A client session that moves between nodes and carries its session token along."""

    client = "traveller"
    """The name that identifies this session in a recorded history."""

    def __init__(self) -> None:
        self._token = ""
        self._session: Session | None = None

    def move_to(self, session: Session) -> None:
        """Continue this session on a new connection to the node of `session`."""
        self.close()
        self._session = session.clone()

    def close(self) -> None:
        """Close the current connection, if there is one."""
        if self._session is not None:
            self._session.close()

    @property
    def node(self) -> int:
        """The ID of the current node, or 0 before the first move."""
        return self._session.node if self._session is not None else 0

    def execute(self, *args: str) -> Any:
        """Send the session token and a command, then fetch the new token. Return the command's reply."""
        assert self._session is not None, "the session is not connected to a node"
        if self._token:
            self._session.execute(SESSION_COMMAND, self._token)
        answer = self._session.execute(*args)
        try:
            self._token = self._session.execute(SESSION_COMMAND)
        except DefiniteFailureError as error:
            raise IndeterminateError(
                str(error)
            ) from error  # The command ran, but the session token does not cover it.
        return answer
