"""Connections to the nodes of a cluster, one each: what a client of that node is told."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from comity.checkers import Outcome
from comity.ops.login import current
from comity.ops.outcomes import connection_usable, outcome_of

GO_ON = "COMITY.SESSION"
TIMEOUT_S = 1.0
"""A node that does not answer is soon asked something else: what it does while it is cut off shows then."""


class Refused(Exception):
    """It was certainly not done."""


class Unknown(Exception):
    """Nobody knows whether it was."""


class Session:
    """At one node; a new session after each loss of its connection."""

    def __init__(self, node: int, address: str) -> None:
        self.node = node
        self.address = address
        self.number = 0
        """How many connections there were before: what one has seen counts for that one alone."""
        self._client: Any = None

    def ask(self, *words: str) -> Any:
        """One command. Raises `Refused` or `Unknown`."""
        try:
            if self._client is None:
                self._client = self._connected()
        except (redis.RedisError, OSError) as error:
            raise Refused(str(error)) from error
        try:
            return self._client.execute_command(*words)
        except redis.RedisError as error:
            if outcome_of(error) is Outcome.FAIL:
                raise Refused(str(error)) from error
            if not connection_usable(error):
                self.close()
            raise Unknown(str(error)) from error

    def _connected(self) -> Any:
        host, _, port = self.address.rpartition(":")
        return redis.Redis(
            host=host.strip("[]"),
            port=int(port),
            decode_responses=True,
            socket_connect_timeout=1.0,
            socket_timeout=TIMEOUT_S,
            single_connection_client=True,
            retry=Retry(NoBackoff(), 0),
            **current().for_redis,
        )

    @property
    def client(self) -> Hashable:
        """Who it is in a history."""
        return self.node, self.number

    def another(self) -> Session:
        """At the same node."""
        return Session(self.node, self.address)

    def close(self) -> None:
        """End it; the next command begins another."""
        client, self._client = self._client, None
        self.number += 1
        if client is not None:
            client.close()


class Traveller:
    """One session that goes on at another node each time, and takes with it what it has seen."""

    client = "traveller"

    def __init__(self) -> None:
        self._seen = ""
        self._here: Session | None = None

    def arrive(self, session: Session) -> None:
        """It goes on at the node of another."""
        self.leave()
        self._here = session.another()

    def leave(self) -> None:
        """End the connection that it has, if any."""
        if self._here is not None:
            self._here.close()

    @property
    def node(self) -> int:
        """Where it is."""
        return self._here.node if self._here is not None else 0

    def ask(self, *words: str) -> Any:
        """One command, as `Session` does."""
        assert self._here is not None, "it has arrived nowhere"
        if self._seen:
            self._here.ask(GO_ON, self._seen)
        answer = self._here.ask(*words)
        try:
            self._seen = self._here.ask(GO_ON)
        except Refused as error:
            raise Unknown(str(error)) from error  # What it has just seen it cannot take along.
        return answer
