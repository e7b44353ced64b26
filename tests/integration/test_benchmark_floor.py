"""The benchmark's floor does the work that it claims, and YCSB's generator notices wrong replies."""

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[2]))

from benchmarks import ycsb
from benchmarks.load import LoadFailed
from benchmarks.systems import Floor


@pytest.fixture
def floor():
    with Floor() as floor:
        floor.start()
        yield floor


def test_floor_keeps_pipeline_order_and_recovers_acknowledged_writes(floor):
    with floor.client() as client:
        pipeline = client.pipeline(transaction=False).get("k").set("k", "1").get("k").set("k", "2")
        assert pipeline.execute() == [None, True, b"1", True]
    for process in floor.processes:
        process.kill()
    assert sum(b"SET" in log.read_bytes() for log in floor.directory.glob("*.wal")) >= 2
    floor.start()
    with floor.client() as client:
        assert client.get("k") == b"2"


@pytest.mark.parametrize("command", [("GET", "k"), ("SET", "k", "v")])
def test_floor_answers_only_with_a_majority(floor, command):
    floor.processes[1].pause()
    with floor.client() as client:
        client.execute_command(*command)
        floor.processes[2].pause()
        connection = client.connection_pool.get_connection()
        connection.send_command(*command)
        assert not connection.can_read(0.2)
        floor.processes[2].resume()
        assert connection.read_response() == (b"OK" if command[0] == "SET" else None)


def test_ycsb_counts_every_operation_and_fails_on_a_missing_record(floor):
    assert ycsb.run(floor.address(), [(True, record) for record in range(100)]).operations == 100
    assert ycsb.run(floor.address(), [(False, record) for record in range(100)]).operations == 100
    with pytest.raises(LoadFailed, match="missing"):
        ycsb.run(floor.address(), [(False, 100)])
