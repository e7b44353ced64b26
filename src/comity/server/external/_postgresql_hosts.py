"""Chooses among the hosts of a PostgreSQL URL.

libpq takes the first host that accepts the login. But a pooler does so even if its server is gone, and
repeats what that server last said about its role. So a host counts only once it has run a transaction.
Moving it to the end of the list would not do: libpq would still prefer it to a pooler that does not know yet
that its standby was promoted.
"""

import re
from collections.abc import Mapping
from typing import Any

from comity.protocols.engine.contract import PATIENCE_S, EngineError, NoConnectionLeft
from comity.server.external._postgresql_connection import Connection, Silent

FULL_SERVER = re.compile(
    "too many (clients|connections)|remaining connection slots|no more connections"
    "|client connections exceeded|max client(s| connections) reached|query_wait_timeout",
    re.IGNORECASE,
)
"""Matches the refusals of a full server, role, database or pooler. They have no SQLSTATE of their own."""


class Hosts:
    """Opens connections, and leaves out the hosts that have failed for as long as another one works."""

    def __init__(self, parameters: Mapping[str, Any]) -> None:
        self._parameters = parameters
        names = [name for name in ("host", "hostaddr", "port") if "," in parameters.get(name, "")]
        lists = [parameters[name].split(",") for name in names]
        if len(set(map(len, lists))) > 1:
            raise ValueError(f"the URL's lists for {' and '.join(names)} differ in length")
        self._all = [dict(zip(names, values, strict=True)) for values in zip(*lists, strict=True)]
        """Empty if there is no choice."""
        self._candidates = self._all
        """Threads share this list, so it is replaced and never changed."""

    def connect(self) -> Connection:
        """Return a new connection that has run a transaction. Raises the first `EngineError` if no host
        works, as `NoConnectionLeft` if that host is full.
        """
        try:
            return self._connect_to_any() if self._all else _tested(Connection(self._parameters))
        except Silent as error:
            raise NoConnectionLeft(
                f"{error} after a login: a pooler's pool is full, or its server is away"
            ) from None
        except EngineError as error:
            if FULL_SERVER.search(str(error)):
                raise NoConnectionLeft(str(error)) from None
            raise

    def _connect_to_any(self) -> Connection:
        left, errors = self._candidates, list[EngineError]()
        while left and len(errors) < len(self._all):
            lists = {name: ",".join(host[name] for host in left) for name in left[0]}
            try:
                connection = Connection({**self._parameters, **lists})
            except EngineError as error:
                errors.append(error)
                break
            others = [host for host in left if not connection.leads_to(host)]
            try:
                _tested(connection)
            except EngineError as error:
                errors.append(error)
                left = others
            else:
                self._candidates = left
                return connection
        self.forget_failures()
        raise errors[0]

    def forget_failures(self) -> None:
        """Let the next connection go to any host."""
        self._candidates = self._all


def _tested(connection: Connection) -> Connection:
    """Run an empty transaction, and close the connection if that fails."""
    try:
        connection.transact((), {}, PATIENCE_S, writes=False)
    except BaseException:
        connection.close()
        raise
    return connection
