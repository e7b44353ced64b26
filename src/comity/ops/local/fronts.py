"""The etcd fronts of `comity up --etcd`."""

import os
import re
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from comity.ops.etcd_fronts import forget_fronts
from comity.ops.local.child import Child
from comity.ops.local.data_dir import FRONT_PASSWORD, FRONT_USER
from comity.ops.login import Login, current, login_in
from comity.ops.redis_connection import connect
from comity.parsing import read_password

STOP_TIMEOUT_S = 10.0
PING_TIMEOUT_S = 1.0


def front_name(node: int) -> str:
    """Return the name of a node's front in etcd's member list."""
    return f"node-{node}"


class Fronts:
    """Keeps one `comity etcd` running beside each node, by the node's configured ID."""

    def __init__(self, data: Path, report: Callable[[str], None], *, restart: bool) -> None:
        self._data, self._report, self._restart = data, report, restart
        self._children: dict[int, Child] = {}
        self._reported_exits: dict[int, str] = {}
        self._login = Login()
        self._addresses: list[str] = []
        self._is_closed = False

    @property
    def are_ready(self) -> bool:
        """Whether all fronts serve."""
        return all(each.ready and each.running for each in self._children.values())

    def forget_earlier(self, addresses: list[str], *, wants_none: bool) -> None:
        """Have the nodes at these addresses forget the fronts of an earlier run, which may have died."""
        self._addresses = addresses
        if any(self._data.glob("etcd-*.log")):
            self._forget(lambda name: bool(re.fullmatch(r"node-\d+", name)), wants_none=wants_none)

    def _forget(self, is_gone: Callable[[str], bool], *, wants_none: bool = False) -> None:
        """If this fails, `comity status` names the fronts and the remedy."""
        import redis

        from comity.client import Client

        login = self._choose_login().for_redis
        with (
            suppress(redis.RedisError, OSError),
            Client(nodes=self._addresses, protocol=2, decode_responses=True, **login) as client,
        ):
            forget_fronts(client.execute_command, lambda _, name: is_gone(name), wants_none=wants_none)

    def run_only(self, wanted: Mapping[int, list[str]], nodes: Callable[[int], str]) -> None:
        """Start the `wanted` fronts with their options, and stop all others. `nodes` returns the Redis
        addresses for a front. A front whose options or login have changed starts again.
        """
        self._addresses = list(dict.fromkeys(each for node in wanted for each in nodes(node).split(",")))
        login = self._choose_login()
        if login != self._login:
            self.stop()
            self._login = login
        base = [sys.executable, "-m", "comity", "etcd", "--stop-with-parent", str(os.getpid())]
        commands = {node: [*base, *options] for node, options in wanted.items()}
        removed = {front_name(node) for node in self._children.keys() - commands.keys()}
        self._stop([node for node, each in self._children.items() if each.command != commands.get(node)])
        if removed and self._addresses:
            self._forget(removed.__contains__)
        for node in sorted(commands.keys() - self._children.keys()):
            variables = {"COMITY_URL": login.url(nodes(node))} | ({"COMITY_CA": login.ca} if login.ca else {})
            log = self._data / f"etcd-{node}.log"
            self._children[node] = Child(node, commands[node], log, f"etcd front {node}", variables)
            self._children[node].start()

    def _choose_login(self) -> Login:
        """Prefer the fronts' own user, then this process's, then the one in COMITY_URL if that names these
        nodes and `default` is not open.
        """
        login = current()
        with suppress(OSError, ValueError):
            return login._replace(user=FRONT_USER, password=read_password(self._data / FRONT_PASSWORD))
        if not login.password and (url := os.environ.get("COMITY_URL")):
            with suppress(ValueError):
                given, hosts = login_in(url)
                named = hosts.replace("localhost:", "127.0.0.1:").split(",")
                if given.password and {*named} & {*self._addresses} and self._needs_login():
                    return login._replace(user=given.user, password=given.password)
        return login

    def _needs_login(self) -> bool:
        """Return whether a node has ever refused this process for the lack of a password."""
        import redis

        for address in () if self._is_closed else self._addresses:
            try:
                with connect(address, PING_TIMEOUT_S) as client:
                    client.ping()
            except redis.AuthenticationError, redis.exceptions.NoPermissionError:
                self._is_closed = True
            except redis.RedisError, OSError:
                continue
            break
        return self._is_closed

    def poll(self) -> None:
        """Report fronts that have exited or recovered, and restart those whose backoff has elapsed."""
        for node, child in self._children.items():
            if child.exit_code is None:
                if child.becomes_ready() and self._reported_exits.pop(node, ""):
                    self._report(f"{child.name} serves again")
            elif child.restart_at_s is None:
                pause_s, reason = child.schedule_restart(), child.describe_exit()
                if self._reported_exits.get(node) != reason:
                    self._reported_exits[node] = reason
                    self._report(reason)
                    if self._restart:
                        self._report(f"restarting {child.name} in {pause_s:g} s")
            elif self._restart and child.restart_due:
                child.start()

    def wait_ready(self, timeout_s: float, stopping: Callable[[], bool]) -> bool:
        """Wait until all fronts serve. Return False if one has failed, on a timeout, or when `stopping`."""
        deadline_s = time.monotonic() + timeout_s
        while not (self.are_ready or stopping()):
            if failed := [each for each in self._children.values() if each.exit_code is not None]:
                self._report(failed[0].describe_exit())
                if not self._login.password and self._needs_login():
                    url = f"redis://admin:PASSWORD@{self._addresses[0]}"
                    self._report(f"the etcd fronts need a login; start again with COMITY_URL={url}")
                return False
            if time.monotonic() > deadline_s:
                self._report(
                    f"the etcd fronts are not ready after {timeout_s:g} s; see {self._data}/etcd-*.log"
                )
                return False
            time.sleep(0.02)
            for child in self._children.values():
                child.becomes_ready()
        return self.are_ready

    def stop(self) -> None:
        """Stop all fronts."""
        self._stop(list(self._children))

    def _stop(self, nodes: list[int]) -> None:
        children = [self._children.pop(node) for node in nodes]
        for child in children:
            child.terminate()
        for child in children:
            child.wait_or_kill(STOP_TIMEOUT_S)
