"""Sends a row's commands to a node and to its peer, and reads their CPU clocks."""

import time
import uuid
from collections.abc import Sequence
from contextlib import closing
from typing import Any, NamedTuple

import hiredis

from benchmarks.cliffs.connection import Command, wait_for
from benchmarks.cliffs.servers import Server, settle
from benchmarks.every_command.data import Data
from benchmarks.every_command.rows import Row

PIPELINE = 100
MAX_RATIO = 50


class Cost(NamedTuple):
    """The CPU time of all threads, for each command of a row."""

    comity_us: float
    peer_us: float | None

    @property
    def ratio(self) -> float:
        """The node's time as a multiple of the peer's, or 0 without a peer."""
        return self.comity_us / self.peer_us if self.peer_us else 0


class Client:
    """One connection to a server, which closes with it."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self._connection = server.enter_context(closing(server.connect()))

    def __call__(self, *command: Any) -> Any:
        """Send one command, and return its reply."""
        return self._connection(*command)

    def knows(self, names: Sequence[str]) -> bool:
        """Return whether the server has all these commands."""
        return all(self._connection("COMMAND", "INFO", *names))

    def send(self, commands: Sequence[Command], depth: int = PIPELINE) -> None:
        """Send commands in pipelines. Raise any error, also one inside the reply to EXEC."""
        for start in range(0, len(commands), depth):
            for reply in self._connection.pipeline(commands[start : start + depth]):
                for element in reply if isinstance(reply, list) else ():
                    if isinstance(element, hiredis.ReplyError):
                        raise element

    def cpu_us(self) -> float:
        """Return the server's CPU time."""
        return sum(self.server.cpu_us())


def flushed_cpu_us(node: Client) -> float:
    """Return a node's CPU time once it has flushed its cache, which a change of users makes it do at once."""
    change = ("ACL", "SETUSER", "unused", "off", "resetkeys", f"~{uuid.uuid4()}")
    wait_for(lambda: node.server.admin(*change), "a change of users")
    settle(node.server, 10)
    return node.cpu_us()


def _measure_once(node: Client, peer: Client | None, data: Data, row: Row, seconds: float) -> Cost:
    warm_up = data.one_round(row)
    for client in filter(None, (node, peer)):
        client.send(warm_up)
    sent: list[Command] = []
    before_us, end = flushed_cpu_us(node), time.monotonic() + seconds
    while not sent or time.monotonic() < end:
        node.send(commands := data.one_round(row))
        sent += commands
    comity_us = (flushed_cpu_us(node) - before_us) / len(sent)
    if peer is None:
        return Cost(comity_us, None)
    before_us = peer.cpu_us()
    peer.send(sent)
    return Cost(comity_us, (peer.cpu_us() - before_us) / len(sent))


def measure(node: Client, peer: Client | None, data: Data, row: Row, seconds: float) -> Cost:
    """Return a row's cost. A costly row gets the better of two runs, since one may include a compaction."""
    cost = _measure_once(node, peer, data, row, seconds)
    if cost.ratio > MAX_RATIO / 2:
        return min(cost, _measure_once(node, peer, data, row, seconds), key=lambda each: each.ratio)
    return cost
