"""SWAPDB's copy of sessions reports success only if every target recognizes every earlier request."""

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.node.control import session_copy
from comity.store.commands import session_export
from comity.store.limits import ReplicatedLimits, StoreLimits

REQUESTS = [words(f"CLIENT ONCE {client} 1 INCR n") for client in "abcdefgh"]


class Groups:
    """A router for a source with three sessions and five tombstones, and two targets. One call may fail."""

    unknown_placeholder = None

    def __init__(self, monkeypatch, fault="", at=0):
        monkeypatch.setattr(session_copy, "submit_or_fail", self.submit)
        monkeypatch.setattr(session_export, "PAGE_REPLY_BYTES", 1)
        monkeypatch.setattr(session_export, "PAGE_TOMBSTONES", 2)
        source = Replica(Log(), limits=StoreLimits(replicated=ReplicatedLimits(clients=3)))
        source.run(*REQUESTS[:-1])
        source.flush()
        source.run(REQUESTS[-1])
        self.replicas, self.faults, self.calls = [source, Replica(Log()), Replica(Log())], {at: fault}, 0

    def has(self, fault):
        return self.faults.get(self.calls) == fault

    def serving_handle(self, number):
        self.calls += 1
        return self.unknown_placeholder if self.has("unknown group") else self.replicas[number]

    def submit(self, replica, commands, done):
        done([b"-TRYAGAIN no leader\r\n"] if self.has("error") else replica.run(*commands))

    def copy(self, targets=(1, 2)):
        outcomes = []
        session_copy.SessionCopy(
            self, 0, targets, lambda: not self.has("cancelled"), outcomes.append
        ).read_page()
        return outcomes


def test_targets_answer_retries_as_the_source_does_after_a_copy_in_small_pages(monkeypatch):
    groups = Groups(monkeypatch)
    assert groups.copy() == [True]
    source, *targets = groups.replicas
    for target in targets:
        assert len(target.log.entries) == 4, "a page for each session, and one for the remaining tombstones"
        assert target.run(*REQUESTS) == source.run(*REQUESTS)
        assert target.run(words("EXISTS n")) == [b":0\r\n"]


@pytest.mark.parametrize("fault", ["unknown group", "cancelled", "error"])
def test_fault_at_any_call_is_reported_once(monkeypatch, fault):
    healthy = Groups(monkeypatch)
    healthy.copy()
    for at in range(1, healthy.calls + 1):
        assert Groups(monkeypatch, fault, at).copy() == [False], at


def test_copy_without_targets_finishes(monkeypatch):
    assert Groups(monkeypatch).copy(targets=()) == [True]
