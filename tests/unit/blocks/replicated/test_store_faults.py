"""A copy's store fails at each command in turn, while the copy starts, writes, reads and takes a snapshot."""

import pytest
from tests.support.format_1_objects import copy_of

from comity.blocks import (
    IndeterminateError,
    NotDoneError,
    ReplicatedObject,
    SimulatedCluster,
    UnknownOutcomeError,
)
from comity.blocks.replicated.protocol import checkpoints, format_1
from comity.blocks.replicated.simulated import SimulatedDriver
from comity.formats.calls import CommandError

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("version", [1, 2])]
SEND = SimulatedDriver._send


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(checkpoints, "QUIET_S", 0.05)
    monkeypatch.setattr(format_1, "VOTING_S", 0)


class Journal:
    def __init__(self):
        self.items = []

    def add(self, item):
        self.items.append(item)
        return len(self.items)


class FailingStore:
    """Passes on `count` commands, and then fails in the way that a subclass defines."""

    def __init__(self, monkeypatch, count):
        self.left = count
        monkeypatch.setattr(SimulatedDriver, "_send", lambda *arguments: self.send(*arguments))  # noqa: PLW0108


class LostRequest(FailingStore):
    """One command times out, after so long that a checkpoint is due."""

    is_executed = False

    def send(self, driver, command):
        self.left -= 1
        if self.left != -1:
            SEND(driver, command)
            return
        if self.is_executed:
            driver._simulation.submit(driver.node, *command)
        driver._resume_after(2 * checkpoints.QUIET_S, IndeterminateError("INDETERMINATE timed out"))


class LostReply(LostRequest):
    is_executed = True


class OutOfMemory(FailingStore):
    """Counts only appends, and refuses all further ones."""

    def send(self, driver, command):
        self.left -= command[0] == "XADD"
        if self.left < 0 and command[0] == "XADD":
            driver._resume_after(0.001, CommandError("OOM command not allowed"))
        else:
            SEND(driver, command)


@pytest.mark.parametrize("fault", [LostRequest, LostReply])
def test_timeout_of_any_command_fails_and_repeats_no_call(monkeypatch, version, fault):
    client = SimulatedCluster(nodes=1).client(1)
    for count in range(60):
        store = fault(monkeypatch, count)
        copy = copy_of(Journal, client, f"journal-{count}", format=version)
        assert [copy.proxy.add(item) for item in "ab"] == [1, 2]
        copy.snapshot()
        assert copy.proxy.add("c") == 3
        copy.close()
        has_failed, store.left = store.left < 0, 1000
        reopened = ReplicatedObject(Journal, client, copy.name)
        assert reopened.proxy.items == list("abc")
        reopened.abort()
        if not has_failed:
            break
    assert 10 < count < 59


@pytest.mark.ci_cases("2")
def test_copy_reads_while_its_store_is_full_and_writes_again_afterwards(monkeypatch, version):
    client = SimulatedCluster(nodes=1).client(1)
    for count in range(60):
        store, done, unknown = OutOfMemory(monkeypatch, count), [], []
        copy = copy_of(Journal, client, f"journal-{count}", format=version)
        for item in "abc":
            try:
                copy.proxy.add(item)
                done.append(item)
            except UnknownOutcomeError:
                unknown.append(item)
            except NotDoneError:
                pass
            assert copy.proxy.items == done
        was_full, store.left = store.left < 0, 1000
        client.cluster.run(0.002)  # A refusal may be on its way.
        copy.proxy.add("z")
        assert copy.proxy.items in ([*done, "z"], [*done, *unknown, "z"])
        copy.close()
        if not was_full:
            break
    assert 3 <= count < 59
