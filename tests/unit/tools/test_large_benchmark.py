"""The large run reports each missed goal, and its comparison notices every kind of difference."""

import pytest
from benchmarks.large import bulk
from benchmarks.large.clients import WRITTEN_KEYS, Experience, is_lasting
from benchmarks.large.report import Result
from benchmarks.sizing.data import DataSet, WrongData
from benchmarks.sizing.report import MIB, Memory

DATA = DataSet(30)
LASTING = dict(DATA.write_of(number)[1:] for number in range(DATA.keys) if is_lasting(number))
DISTURBANCES = [
    {"clients": Experience(1, 1.01)},
    {"clients": Experience(1, 0.1, {"TRYAGAIN": 1})},
    {"elections": 1},
]


class Node:
    """Answers SCAN, seven keys at a time, and MGET."""

    def __init__(self, stored):
        self.stored = stored

    def __call__(self, _scan, cursor, *_options):
        end = int(cursor) + 7
        return b"%d" % (end if end < len(self.stored) else 0), list(self.stored)[int(cursor) : end]

    def send(self, commands):
        self.replies = [[self.stored[key] for key in keys] for _mget, *keys in commands]

    def receive(self):
        return self.replies

    def close(self):
        pass


def compare(monkeypatch, stored):
    monkeypatch.setattr(bulk, "Connection", lambda _port: Node(stored))
    bulk.compare_all(0, DATA, is_lasting, lambda: None)


@pytest.mark.parametrize("change", DISTURBANCES)
def test_disturbance_misses_a_goal_except_in_the_restart(change):
    assert len(Result("flush", **change).missed_goals()) == 1
    assert Result("restart", **change).missed_goals() == []


@pytest.mark.parametrize(
    "change", [{"node_cpu_seconds": 10.0}, {"memory": {"node 1": Memory(MIB + 1, MIB)}}, {"error": "exited"}]
)
def test_slow_large_or_failed_restart_misses_a_goal(change):
    assert "MISSED" in Result("restart", **change).describe()


@pytest.mark.parametrize(
    ("stored", "message"),
    [
        (dict(list(LASTING.items())[:-1]), "1 keys are missing"),
        (LASTING | {b"data:0000000029": b"other"}, "is wrong"),
        (LASTING | dict([DATA.write_of(10)[1:]]), "should not exist"),
        (LASTING | {b"stray": b""}, "should not exist"),
    ],
)
def test_comparison_notices_a_missing_wrong_or_extra_key(monkeypatch, stored, message):
    compare(monkeypatch, LASTING | {WRITTEN_KEYS[0]: b"1"})
    with pytest.raises(WrongData, match=message):
        compare(monkeypatch, stored)
