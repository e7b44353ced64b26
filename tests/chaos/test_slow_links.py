"""The relays that make links slow and narrow, and a chaos run over them."""

import random
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from tests.support.cli_output import run_in_process

from comity.chaos.slow_links import SlowLinks, Wire
from comity.checkers import read_history
from comity.checkers.history import Outcome

pytestmark = pytest.mark.no_processes


def test_wire_queues_chunks_and_saves_no_idle_time():
    wire = Wire(bytes_per_s=1000)
    assert [wire.transmit(500, now_s) for now_s in (10, 10, 10.5, 20)] == [0.5, 1, 1, 0.5]


def test_relay_delivers_all_bytes_in_order_before_end_of_stream():
    data = random.Random(0).randbytes(500_000)

    def send(port):
        with socket.create_connection(("127.0.0.1", port)) as sender:
            sender.sendall(data)

    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        closing(SlowLinks(0.02, 50)) as links,
        ThreadPoolExecutor() as pool,
    ):
        sending = pool.submit(send, links.relay_to(server.getsockname()[1]))
        with server.accept()[0] as receiver, receiver.makefile("rb") as stream:
            assert stream.read() == data
        sending.result()


@pytest.mark.parametrize("other", ["--cut-links", "--target=etcd"])
def test_slow_links_are_rejected_where_they_would_be_ignored(other):
    done = run_in_process("chaos", "--bandwidth=10", other)
    assert done.returncode == 2
    assert "cannot be combined" in done.stderr


@pytest.mark.processes
@pytest.mark.slow
def test_chaos_run_over_slow_links_passes_and_each_write_pays_a_round_trip(tmp_path):
    history = tmp_path / "history.jsonl"
    options = ("--minutes=0.05", "--seed=3", "--faults=restart", "--round-trip=60ms", "--bandwidth=20")
    done = run_in_process("chaos", *options, f"--history={history}")
    assert done.returncode == 0, done.stdout + done.stderr
    writes = [
        each for each in read_history(history).operations if each.f == "SET" and each.outcome is Outcome.OK
    ]
    assert min(each.completed_ns - each.invoked_ns for each in writes) >= 60e6
