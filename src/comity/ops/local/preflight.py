"""Checks that a local cluster's data directories and ports are free before its nodes start."""

import time
from collections.abc import Callable, Sequence
from pathlib import Path

from comity.parsing.addresses import join_address
from comity.server.disk.datadir import lock_holder
from comity.server.listener import listen_on

SHUTDOWN_WAIT_S = 10.0
"""How long to wait for the nodes of a killed `comity up` to exit before starting without them."""


def wait_for_unused_nodes(
    data: Path, nodes: Sequence[int], stopping: Callable[[], bool], report: Callable[[str], None]
) -> list[int]:
    """Return the nodes whose data directories are not locked, after waiting up to `SHUTDOWN_WAIT_S` for the
    locks to be released.
    """
    deadline_s = time.monotonic() + SHUTDOWN_WAIT_S
    reported = False
    while True:
        users = {node: user for node in nodes if (user := lock_holder(str(data / f"node-{node}")))}
        if not users or stopping() or time.monotonic() > deadline_s:
            break
        if not reported:
            reported = True
            report(f"{_describe_running_nodes(users)}; waiting up to {SHUTDOWN_WAIT_S:g} s for shutdown")
        time.sleep(0.1)
    free = [node for node in nodes if node not in users]
    if users and free:
        report(f"{_describe_running_nodes(users)}; starting only the other nodes")
    elif users:
        report(
            f"another `comity up` is running the cluster in {data}; stop it with `comity down`, "
            "or start a second cluster with a different --data and --base-port"
        )
    return free


def _describe_running_nodes(users: dict[int, int]) -> str:
    found = ", ".join(f"node {node} (process {user})" for node, user in users.items())
    return f"{found} {'is' if len(users) == 1 else 'are'} running"


def bind_error(host: str, port: int) -> OSError | None:
    """Try to bind a port. Return the error, or None if the port is free."""
    try:
        for listener in listen_on(join_address(host, port)):
            listener.close()
    except OSError as error:
        return error
    return None
