"""A copy stalls before a command, and meanwhile its stream is damaged, trimmed or written by others."""

import pytest
from tests.unit.blocks.replicated.reopening import client, copies

from comity.blocks import CopyStoppedError, IndeterminateError, NotDoneError, UnknownOutcomeError
from comity.blocks.replicated.protocol import checkpoints, entries, format_1, membership
from comity.blocks.replicated.protocol import copy as protocol
from comity.formats.calls import CommandError

pytestmark = pytest.mark.slow
TIMED_OUT = IndeterminateError("INDETERMINATE timed out")


class Journal:
    def __init__(self):
        self.items = []

    def add(self, item):
        self.items.append(item)
        return len(self.items)


class Shouting(Journal):
    def add(self, item):
        return super().add(item.upper())


class Stall:
    """Lets a copy send `count` commands, and runs until it has held back the next."""

    def __init__(self, copy, count=0):
        self.driver, self.sent, self.command = copy._driver, [], None
        send = self.driver._send

        def intercept(command):
            if len(self.sent) == count:
                self.command, self.driver._send = command, send
            else:
                self.sent.append(command[0])
                send(command)

        self.driver._send = intercept
        client().cluster.run_until(lambda: self.command)

    def resume(self):
        self.driver._send(self.command)

    def fail(self, error):
        self.driver._resume_after(0, error)


def stalled_write(copy, item):
    """Return the future of a write, and the stall before its append."""
    copy.proxy.items  # noqa: B018
    client().cluster.run(0.1)
    future, stall = copy.submit(Journal.add, item), Stall(copy)
    assert stall.command[0] == "XADD"
    return future, stall


@pytest.fixture(autouse=True)
def cluster(monkeypatch):
    monkeypatch.setattr(format_1, "VOTING_S", 0)
    return client().cluster


@pytest.fixture(params=[1, 2])
def start(request):
    with copies(Journal, format=request.param, timeout_s=5) as start:
        yield start


@pytest.mark.soak_combinations
@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("damage", ["DEL", "SET", "XADD", "RESTORE"])
def test_copy_acknowledges_nothing_once_its_stream_is_replaced(cluster, version, damage, monkeypatch):
    for count in range(6):
        with copies(Journal, format=version) as start, monkeypatch.context() as patch:
            copy = start()
            copy.proxy.add("a")
            backup = cluster.execute(1, "DUMP", copy.name)
            copy.proxy.add("b")
            patch.setattr(checkpoints, "QUIET_S", 0)
            future, stall = copy.submit(Journal.add, "c"), Stall(copy, count)
            was_done = future.done()
            arguments = {"DEL": [], "SET": ["x"], "XADD": ["*", "f", "v"], "RESTORE": [0, backup, "REPLACE"]}
            cluster.execute(1, damage, copy.name, *arguments[damage])
            stall.resume()
            if not was_done:
                is_unsent = damage in ("DEL", "SET") and "XADD" not in stall.sent
                assert isinstance(future.exception(1), CopyStoppedError if is_unsent else UnknownOutcomeError)
            with pytest.raises(CopyStoppedError, match="WRONGTYPE" if damage == "SET" else "was deleted"):
                copy.proxy.items  # noqa: B018


@pytest.mark.ci_cases("2")
def test_restored_object_opens_whichever_write_was_on_its_way(cluster, start, monkeypatch):
    monkeypatch.setattr(membership, "SILENCE_S", 0.05)
    copy, sent = start(), []
    assert copy.proxy.items == []
    cluster.run(0.1)
    backups = [cluster.execute(1, "DUMP", copy.name)]
    send = copy._driver._send
    copy._driver._send = lambda command: (sent.append(command), send(command))
    for item in "ab":
        copy.proxy.add(item)
        copy.snapshot()
    copy.abort()

    def restore(backup, *commands):
        for command in [("RESTORE", copy.name, 0, backup, "REPLACE"), *commands]:
            cluster.execute(1, *command)

    def stored_items():
        reopened = start(create=False)
        items = reopened.proxy.items
        reopened.abort()
        return items

    restore(backups[0])
    states = [stored_items()]
    for write in [command for command in sent if command[0] != "COMITY.AT"]:
        restore(backups[-1], write)
        backups.append(cluster.execute(1, "DUMP", copy.name))
        states.append(stored_items())
        added = states[-1][len(states[-2]) :]  # That call's outcome is unknown, so it may count.
        for backup, state in zip(backups[:-2], states, strict=False):
            restore(backup, write)
            assert stored_items() in (state, state + added)
    assert states[-1] == ["a", "b"]


@pytest.mark.ci_cases("2")
def test_late_trim_spares_an_older_object_with_the_same_name(cluster, start):
    copy = start()
    copy.proxy.add("a")
    trim = next(copy._driver.copy._log.stream.trim(1, 1))
    copy.abort()
    cluster.execute(1, "DEL", copy.name)
    cluster.execute(1, "XADD", copy.name, "1-9", "f", "v")
    cluster.execute(1, *trim)
    assert cluster.execute(1, "XLEN", copy.name) == 1


@pytest.mark.parametrize(
    ("position", "reason"), [(0, "another program"), (2, "another program"), (-1, "deleted")]
)
def test_copy_does_not_start_from_a_stream_that_lacks_an_entry(cluster, start, position, reason):
    first = start()
    for item in "abc":
        first.proxy.add(item)
    first.abort()
    cluster.execute(1, "XDEL", first.name, cluster.execute(1, "XRANGE", first.name, "-", "+")[position][0])
    with pytest.raises(CopyStoppedError, match=reason):
        start().proxy.add("d")


@pytest.mark.ci_cases("2")
def test_call_is_not_repeated_after_the_log_has_forgotten_its_caller(cluster, start, monkeypatch):
    monkeypatch.setattr(entries, "WINDOW", 4)
    monkeypatch.setattr(membership, "SILENCE_S", 0.2)
    slow = start()
    future, stall = stalled_write(slow, "a")
    cluster.execute(1, *stall.command)
    other = start()
    for item in "bcd":
        other.proxy.add(item)
        other.snapshot()
    stall.fail(TIMED_OUT)
    with pytest.raises(UnknownOutcomeError, match="fell behind"):
        future.result(1)
    assert slow.proxy.add("e") == 5


@pytest.mark.ci_cases("2")
def test_call_does_not_get_the_result_of_an_earlier_one_that_arrives_late(cluster, start):
    copy = start(timeout_s=0.3)
    first, late = stalled_write(copy, "a")
    cluster.run(0.3)
    late.fail(TIMED_OUT)
    assert isinstance(first.exception(1), UnknownOutcomeError)
    second, stall = stalled_write(copy, "b")
    cluster.execute(1, *late.command)
    stall.resume()
    assert (second.result(1), copy.proxy.items) == (2, ["a", "b"])


@pytest.mark.parametrize("code", ["OOM", "NOPERM"])
def test_refused_write_spares_new_reads_and_a_full_store_also_spares_waits(start, code):
    copy = start()
    wait = copy.when(lambda journal: journal.items)
    write, stall = stalled_write(copy, "a")
    stall.fail(CommandError(f"{code} refused"))
    assert copy.proxy.items == []
    assert isinstance(write.exception(1), NotDoneError)
    assert copy.proxy.add("b") == 1
    assert (wait.exception(1) is None) == (code == "OOM")


@pytest.mark.ci_cases("2")
def test_copy_whose_store_is_silent_does_not_report_that_it_is_ready(cluster, start):
    copy = start()
    stalled_write(copy, "a")
    assert copy.status().state == "ready"
    cluster.run(protocol.STALE_S + 0.1)
    assert copy.status().state == "unavailable"


def test_outvoted_copy_that_falls_behind_a_trim_starts_again(cluster):
    with copies(Journal) as start:
        old = start()
        old.proxy.add("a")
        new = start(Shouting)
        with pytest.raises(CopyStoppedError, match="tries again"):
            new.proxy.add("refused")
        stall = Stall(new)
        old.close()  # The entry with which it leaves is among those that are trimmed.
        other = start(Shouting)
        for item in "bcd":
            other.proxy.add(item)
            other.snapshot()
        stall.resume()
        cluster.run_until(lambda: new.status().state == "ready", 2)
        assert new.proxy.items == list("aBCD")
