"""Finds out whether processes still use a backend that `comity upgrade backend` is to raise. It blocks.

A process that is alone has no heartbeat, and one that was killed leaves its log behind. Only a greeting tells
them apart, because a running process confirms that in its log.
"""

import secrets
import socket
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from comity import __version__
from comity.keyspaces.backends.descriptions import Description
from comity.node.groups.processes.exchange import GREETING_NS, ID_BYTES
from comity.node.groups.processes.rows import Append, Head, MessageRows, Process
from comity.protocols.engine.contract import ABSENT, Engine
from comity.units import SECOND_NS

FORMAT_WITHOUT_LOGS = 13
"""The processes that have written this format leave no trace while they are idle."""
GREETING_S, POLLS = 2 * GREETING_NS / SECOND_NS, 16


class Users(NamedTuple):
    """The processes of a backend."""

    running: list[Process]
    doubts: list[str]
    """Why further ones may be running."""


def find_users(
    engine: Engine, name: str, stored: Description, wait: Callable[[float], object] = time.sleep
) -> Users:
    """Greet the processes whose database 0 is the namespace `name`. Raises `EngineError`."""
    rows, own = MessageRows(name), secrets.token_bytes(ID_BYTES)
    poll, doubts = partial(rows.poll, own, {}, engine), []
    if stored.format == FORMAT_WITHOUT_LOGS or not engine.abilities.transaction_rows:
        doubts.append("an idle process leaves no trace in this backend")
    before = poll().logs
    if all(each.head.has_left for each in before.values()):
        return Users([], doubts)
    greeting = Head(Process(socket.gethostname(), "", __version__), 1, 0, {}, 0, has_left=False)
    rows.append(own, ABSENT, Append(greeting, None, range(0)), engine)
    for _ in range(POLLS):
        wait(GREETING_S / POLLS)
        after = poll().logs
        silent = [key for key, each in after.items() if key in before and each.head == before[key].head]
        if all(after[key].head.has_left for key in silent):
            break
    running = []
    if own in after:
        rows.remove([(own, after.pop(own))], engine)
    for owner, (head, _, _) in after.items():
        if head.has_left:
            continue
        if owner in silent:
            doubts.append(f"{describe(head.process)} has neither answered nor said goodbye")
        else:
            running.append(head.process)
    return Users(running, doubts)


def describe(process: Process) -> str:
    """Return a process's name for the operator."""
    return f"comity {process.version} on {process.host} ({process.redis})"
