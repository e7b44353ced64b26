"""The rule by which a command that has several addresses chooses its node.

A node that is cut off, refused, empty or far behind still answers PING, so each is asked for its status.
The first address has a short head start, after which all are asked at once, and the first node that serves
wins. If none does, the others are ranked, because commands such as INFO work without a quorum.
"""

import queue
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from enum import IntEnum
from typing import Any, NamedTuple

from comity.keyspaces.shut_out import reported_quorum_loss
from comity.observe.status import Status, decode_status

HEAD_START_S = 0.25
PATIENCE_S = 2.0
"""How long silent nodes are awaited if another has answered, but is not known to serve."""

_last_choice: dict[tuple[str, ...], str] = {}
"""Gets the head start, so that a command which polls stays at one node, and waits for a hung one once."""


class Standing(IntEnum):
    """How well a node can run commands, the best first."""

    SERVES = 0
    UNKNOWN = 1
    """The user may not ask, or the server is not comity."""
    SERVES_IN_PART = 2
    """The metadata group works at the node, but some keyspace does not."""
    WAITS = 3
    """The node has the cluster's data, but no leader, or it is behind."""
    OUTSIDE = 4
    """The node is empty, refused, starting or stopping."""
    SILENT = 5
    """It has not answered yet."""
    REJECTS_LOGIN = 6
    """So does an empty node, which has no users."""
    UNREACHABLE = 7


class Candidate(NamedTuple):
    """What is known about the node at a Redis address."""

    address: str
    standing: Standing
    problem: str = ""
    """Why it does not serve, in the words of the node or of the failed connection."""


def standing_of(status: Status) -> Standing:
    """Return the standing of a node that has reported its status."""
    if status.ready and not status.quorum_lost:
        return Standing.SERVES
    default = status.availability.get("default")
    if default is not None and default.reads and not status.quorum_lost:
        return Standing.SERVES_IN_PART
    has_data = status.known_catalogue.version or status.metadata.applied
    is_out = status.stopping or (default is not None and default.cause == "node")
    return Standing.WAITS if has_data and not is_out else Standing.OUTSIDE


def rank_nodes(addresses: Sequence[str], connect: Callable[[str], Any]) -> list[Candidate]:
    """Return the nodes in the order in which to use them. A single address is not contacted.

    `connect` returns a redis-py client that has not connected yet. Its timeouts limit the wait if no node
    answers at all.
    """
    listed = tuple(dict.fromkeys(addresses))
    if len(listed) < 2:
        return [Candidate(address, Standing.UNKNOWN) for address in listed]
    order = sorted(listed, key=lambda address: address != _last_choice.get(listed))
    found = {address: Candidate(address, Standing.SILENT, "no answer") for address in order}
    answers: queue.SimpleQueue[Candidate] = queue.SimpleQueue()

    def ask(address: str) -> None:
        threading.Thread(target=_report, args=(address, connect(address), answers), daemon=True).start()

    def collect(timeout_s: float | None) -> None:
        with suppress(queue.Empty):
            answer = answers.get(timeout=timeout_s)
            found[answer.address] = answer

    ask(order[0])
    collect(HEAD_START_S)
    if found[order[0]].standing != Standing.SERVES:
        for address in order[1:]:
            ask(address)
    until_s = time.monotonic() + PATIENCE_S
    while Standing.SILENT in (standings := {each.standing for each in found.values()}):
        left_s, has_answer = until_s - time.monotonic(), min(standings) < Standing.SILENT
        if Standing.SERVES in standings or (has_answer and left_s <= 0):
            break
        collect(left_s if has_answer else None)
    ranked = sorted(found.values(), key=lambda each: each.standing)
    if ranked[0].standing == Standing.SERVES:
        _last_choice[listed] = ranked[0].address
    return ranked


def _report(address: str, client: Any, answers: queue.SimpleQueue[Candidate]) -> None:
    import redis

    try:
        with closing(client):
            answer = Candidate(address, *_examine(client))
    except redis.AuthenticationError as error:
        answer = Candidate(address, Standing.REJECTS_LOGIN, str(error))
    except Exception as error:  # noqa: BLE001 - the caller waits for an answer, whatever the server sent
        answer = Candidate(address, Standing.UNREACHABLE, str(error))
    answers.put(answer)


def _examine(client: Any) -> tuple[Standing, str]:
    import redis

    from comity.client.errors import TRANSIENT_ERRORS, reply_code

    for question in (_by_status, _by_routes, _by_backup):
        try:
            return question(client)
        except (redis.ResponseError, redis.BusyLoadingError) as error:
            if (code := reply_code(error)) in TRANSIENT_ERRORS:
                return Standing.WAITS, str(error).removeprefix(f"{code} ")
            if code != "NOPERM":
                break
    return Standing.UNKNOWN, ""


def _by_status(client: Any) -> tuple[Standing, str]:
    status = decode_status(client.execute_command("COMITY.STATUS"))
    standing = standing_of(status)
    if standing == Standing.WAITS:
        return standing, reported_quorum_loss([status]) or status.health
    return standing, "" if standing == Standing.SERVES else status.health


def _by_routes(client: Any) -> tuple[Standing, str]:
    """Ask with the rights of an application. A node that is not current rejects a user's commands."""
    voters, _, _ = client.execute_command("COMITY.ROUTES")
    if 2 * (reached := sum(voter[-1] for voter in voters)) > len(voters):
        return Standing.SERVES, ""
    return Standing.WAITS, f"the node reaches {reached} of {len(voters)} voters"


def _by_backup(client: Any) -> tuple[Standing, str]:
    """Ask with the rights of the backup's user, whose commands such a node rejects too."""
    client.execute_command("COMITY.BACKUP")
    return Standing.SERVES, ""
