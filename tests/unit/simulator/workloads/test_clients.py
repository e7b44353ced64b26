"""How a simulated client records server replies in the history."""

from types import SimpleNamespace
from typing import Any

import pytest

from comity.checkers import Recorder
from comity.checkers.history import Outcome
from comity.simulator.errors import ViolationFound
from comity.simulator.settings import Client, Operation
from comity.simulator.workloads.clients import PLAIN_COMMANDS, SimulatedClient
from comity.simulator.workloads.collections import CollectionChecker


def answered(kind: str, *answers: bytes) -> list[Outcome]:
    """Return the recorded outcomes of one operation that receives these replies."""
    recorder = Recorder()
    numbers = iter(range(100))
    node = SimpleNamespace(
        listening=True,
        host=SimpleNamespace(
            client_input=SimpleNamespace(on_connect=None), config=SimpleNamespace(is_stopped_for_repair=False)
        ),
        generation=1,
        deliver=lambda *_: None,
    )
    cluster: Any = SimpleNamespace(
        world=SimpleNamespace(now_ns=0, after=lambda *_: None),
        recorder=recorder,
        case=SimpleNamespace(seed=1, liars=(), faults=(), settings=SimpleNamespace(database=0)),
        trial=SimpleNamespace(source="", prefix=""),
        processes={1: node},
        retries={},
        new_connection=lambda _: 1,
        new_history_process=lambda: next(numbers),
        send_bytes=lambda *_: None,
        forget_connection=lambda _: None,
    )
    node.host.client_input.on_disconnect = None
    client = SimulatedClient(cluster, Client(number=1, node=1), CollectionChecker())
    client.connect()
    client.submit(Operation(at_ms=0, client=1, kind=kind, key="t:r1", value="v"))
    for answer in answers:
        client.received(1, answer)
    return [operation.outcome for operation in recorder.history().operations]


@pytest.mark.parametrize("kind", sorted(PLAIN_COMMANDS))
@pytest.mark.parametrize("rejection", [b"-CLUSTERDOWN no quorum\r\n", b"-MISCONF the disk is full\r\n"])
def test_rejected_command_is_recorded_as_failed(kind: str, rejection: bytes) -> None:
    assert answered(kind, rejection) == [Outcome.FAIL]


@pytest.mark.parametrize("kind", sorted(PLAIN_COMMANDS))
def test_unexpected_error_reply_is_a_violation(kind: str) -> None:
    with pytest.raises(ViolationFound, match=f"reply: client 1, {kind} t:r1: ERR that cannot be"):
        answered(kind, b"-ERR that cannot be\r\n")


def test_write_rejected_inside_transaction_is_recorded_as_failed() -> None:
    read = (b"+OK\r\n", b"$-1\r\n")
    assert answered("cas", *read, b"+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n") == [Outcome.OK, Outcome.OK]
    refused = b"+OK\r\n+QUEUED\r\n*1\r\n-MISCONF the disk is full\r\n"
    assert answered("cas", *read, refused) == [Outcome.OK, Outcome.FAIL]
