"""Classification of redis-py exceptions as definite failures or indeterminate outcomes."""

import itertools
import socket
import threading
import time
from collections.abc import Iterator

import pytest
import redis

from comity.chaos.cluster import connect
from comity.chaos.scenario import Workload
from comity.chaos.workload import Step
from comity.checkers.history import Outcome
from comity.client.errors import reply_code
from comity.ops.outcomes import connection_usable, outcome_of, unexpected_error_text


class Scripted:
    """A fake server that sends scripted replies in order. None closes the connection."""

    def __init__(self) -> None:
        self.answers: list[bytes | None] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            with connection:
                self._talk(connection)

    def _talk(self, connection: socket.socket) -> None:
        while request := connection.recv(65536):
            if b"HELLO" in request or b"CLIENT" in request:
                connection.sendall(b"-ERR unknown command\r\n" * request.count(b"*"))
                continue
            if not self.answers:
                return
            answer = self.answers.pop(0)
            if answer is None:
                return
            connection.sendall(answer)

    def close(self) -> None:
        self._listener.close()


@pytest.fixture
def server() -> Iterator[Scripted]:
    scripted = Scripted()
    yield scripted
    scripted.close()


def client_of(server: Scripted) -> redis.Redis:
    client = connect("127.0.0.1", server.port, 5.0)
    client.connection_pool.connection_kwargs["protocol"] = 2
    return client


def raised_by(server: Scripted, *answers: bytes | None) -> Exception:
    server.answers = list(answers)
    with client_of(server) as client, pytest.raises(redis.RedisError) as caught:
        client.set("key", "value")
    assert not server.answers
    return caught.value


@pytest.mark.parametrize(
    "code", ["CLUSTERDOWN", "TRYAGAIN", "LOADING", "MISCONF", "BUSY", "READONLY", "OOM", "EXECABORT"]
)
def test_rejection_reply_is_definite_failure(server: Scripted, code: str) -> None:
    error = raised_by(server, f"-{code} not now\r\n".encode())
    assert reply_code(error) == code
    assert outcome_of(error) is Outcome.FAIL
    assert unexpected_error_text(error) is None


def test_indeterminate_reply_keeps_connection_usable(server: Scripted) -> None:
    error = raised_by(server, b"-INDETERMINATE the leader was lost\r\n")
    assert outcome_of(error) is Outcome.INFO
    assert unexpected_error_text(error) is None
    assert connection_usable(error)


def test_workload_does_not_blame_a_whole_pipeline_for_one_loading_reply(server: Scripted) -> None:
    server.answers = [b":1\r\n-LOADING not now\r\n:2\r\n"]
    workload = Workload([("127.0.0.1", server.port)], clients=1, rate=1, seed=0)
    with client_of(server) as client:
        workload._clients[0]._pipeline(client, [Step("INCR", "key", None, ("INCR", "key"))] * 3)
    assert workload.counts == {Outcome.INFO: 3}
    assert list(workload.errors()) == ["LOADING not now"]


def test_a_lost_connection_is_indeterminate(server: Scripted) -> None:
    error = raised_by(server, None)
    assert outcome_of(error) is Outcome.INFO
    assert not connection_usable(error)


def test_timeout_is_indeterminate() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        connect(*silent.getsockname(), 0.2) as client,
        pytest.raises(redis.TimeoutError) as caught,
    ):
        client.set("key", "value")
    error = caught.value
    assert outcome_of(error) is Outcome.INFO
    assert not connection_usable(error)


def test_other_error_reply_is_indeterminate_and_unexpected(server: Scripted) -> None:
    error = raised_by(server, b"-ERR something broke\r\n")
    assert outcome_of(error) is Outcome.INFO
    assert unexpected_error_text(error) == "ERR something broke"
    wrong_type = raised_by(server, b"-WRONGTYPE Operation against a key\r\n")
    assert unexpected_error_text(wrong_type) == "WRONGTYPE Operation against a key"


def compare_and_set(server: Scripted, *answers: bytes | None) -> Exception:
    server.answers = [b"+OK\r\n", b"$1\r\n1\r\n", *answers]
    with client_of(server) as client, client.pipeline(transaction=True) as pipe:
        pipe.watch("key")
        assert pipe.get("key") == b"1"
        pipe.multi()
        pipe.set("key", "2")
        with pytest.raises(redis.RedisError) as caught:
            pipe.execute()
    return caught.value


def test_exec_answered_with_null_is_a_definite_failure(server: Scripted) -> None:
    error = compare_and_set(server, b"+OK\r\n+QUEUED\r\n*-1\r\n")
    assert outcome_of(error) is Outcome.FAIL
    assert connection_usable(error)


def test_connection_lost_during_exec_is_indeterminate_despite_watch_error(
    server: Scripted,
) -> None:
    error = compare_and_set(server, None)
    assert isinstance(error, redis.WatchError)
    assert outcome_of(error) is Outcome.INFO
    assert not connection_usable(error)


def test_exec_rejected_without_quorum_is_definite_failure(server: Scripted) -> None:
    error = compare_and_set(server, b"+OK\r\n+QUEUED\r\n-CLUSTERDOWN no quorum\r\n")
    assert outcome_of(error) is Outcome.FAIL


def test_exec_of_unknown_outcome_is_indeterminate(server: Scripted) -> None:
    error = compare_and_set(server, b"+OK\r\n+QUEUED\r\n-INDETERMINATE the leader was lost\r\n")
    assert outcome_of(error) is Outcome.INFO


def test_a_command_is_sent_once_even_when_its_connection_is_lost(server: Scripted) -> None:
    server.answers = [None, b"+OK\r\n"]
    with client_of(server) as client, pytest.raises(redis.RedisError):
        client.set("key", "value")
    assert server.answers == [b"+OK\r\n"]


def test_times_of_a_workload_agree_with_the_order_of_its_events(monkeypatch) -> None:
    """`comity check` cannot split a file in which they disagree."""
    ticks, step = itertools.count(), Step("GET", "key", None, ("GET", "key"))

    def clock_that_lets_another_client_overtake() -> int:
        now = next(ticks)
        if overtakers:
            overtakers.pop().start()
            other.join(0.05)
        return now

    overtakers = []
    monkeypatch.setattr(time, "monotonic_ns", clock_that_lets_another_client_overtake)
    workload = Workload([("127.0.0.1", 1)], clients=2, rate=1, seed=0)
    first, second = workload._clients
    overtakers.append(other := threading.Thread(target=second._record, args=(1, step, lambda: None)))
    first._record(0, step, lambda: None)
    other.join()
    times = [event.time for event in workload._recorder.history().events()]
    assert len(times) == 4
    assert times == sorted(times)
