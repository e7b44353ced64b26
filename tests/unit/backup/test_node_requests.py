"""What a node answers to readers whose requests are late, out of date or another reader's business."""

import pytest
from tests.support.backup_setup import start_backup

from comity.backup.log_copy import barrier_position
from comity.node.commands.backup import handlers as commands
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.messages import backup as messages
from comity.node.runtime.messages.backup import Fetch, Fetched, Greeting, Group, LogPosition, PointStored
from comity.node.storage.wal import WriteAheadLog
from comity.replica import NEVER, Committed, EntryKind
from comity.replica.logged.segment_backlog import last_checksum


@pytest.fixture
def backup():
    backup = start_backup(count=1)
    backup.moment()
    return backup


def ask(reader, request, kind=bool):
    return reader.request({"1": request}, kind).get("1", "error")


def greet(reader, run=messages.EXPORT_RUN):
    return ask(reader, messages.GetCatalogue(run, 0, {}, messages.Progress()), Greeting)


def test_request_for_a_shard_that_has_left_the_node_is_rejected(backup):
    for request in (
        messages.Sample(99),
        messages.ReadSnapshot(99, b"", 0),
        messages.ContinueSnapshot(99, 1),
        messages.Changed(99, 1),
        messages.ScanKeys(99, bytes(8)),
        messages.Read(99, [b"a"]),
    ):
        assert ask(backup, request) == "error"
    assert ask(backup, Fetch({99: ((1, 1), 2)}), Fetched) == {}


@pytest.mark.parametrize("source", ["buffer", "log", "unreadable log"])
def test_entries_are_sent_only_after_a_position_whose_term_matches(backup, monkeypatch, source):
    machine = backup.cluster.hosts[1].default.machine
    term, index = machine.applied_term, machine.applied
    backup.do("SET", "a", "value")
    reader = backup.other_reader()
    greet(reader, "run" if source == "buffer" else messages.EXPORT_RUN)
    if source == "unreadable log":
        monkeypatch.setattr("comity.node.commands.backup.fetch.read_entries", lambda *args: args[-1](None))
    same, other = (
        ask(reader, Fetch({0: ((each, index), index + 1)}), Fetched)[0] for each in (term, term + 1)
    )
    assert other is None
    assert same is None if source == "unreadable log" else b"value" in same[0].payload


@pytest.mark.parametrize("has_disk", [True, False])
def test_search_gets_the_checksum_of_the_last_expired_entry_only_from_a_disk(monkeypatch, has_disk):
    if not has_disk:
        monkeypatch.setattr(WriteAheadLog, "keep_segments_in", lambda *_: None)
    backup = start_backup(count=1, bounds=NodeLimits(backlog_bytes=1, retained_log_bytes=1))
    backup.moment()
    group, reader = backup.cluster.hosts[1].default, backup.other_reader()
    backup.do("SET", "a", "value")
    index = group.machine.applied
    request = Fetch({0: ((messages.ANY_TERM, index - 1), index)})
    greet(reader)
    (entry,) = ask(reader, request, Fetched)[0]
    backup.cluster.run(1000)
    group.core.compact_unneeded(backup.cluster.now_ns, index)
    backup.cluster.run(1000)
    assert group.backlog.oldest == index
    payload = messages.CHECKSUM_PREFIX + b"%d" % last_checksum([entry])
    expected = [Committed(index, entry.term, EntryKind.NOOP, payload)] if has_disk else None
    assert ask(reader, request, Fetched) == {0: expected}


def test_command_waits_for_an_exact_recovery_point_that_began_after_it(backup):
    node, released = backup.cluster.hosts[1].backup, []
    node.after_recovery_point([5], NEVER, released.append)
    first = greet(backup, "run").waiter
    node.after_recovery_point([5], NEVER, released.append)
    second, export = greet(backup, "run").waiter, backup.other_reader()
    assert not greet(export).waiter
    for reader, point in (
        (export, PointStored(second, 1, ())),
        (backup, PointStored(first, 2, (6,))),
        (backup, PointStored(second, 3, (5,))),
        (backup, PointStored(second, 4, ())),
    ):
        assert ask(reader, point) is True
    assert released == [2, 4]


def test_command_does_not_wait_for_a_silent_backup(backup):
    released = []
    backup.cluster.run(4000)
    backup.cluster.hosts[1].backup.after_recovery_point([5], NEVER, released.append)
    assert released == [0]


@pytest.mark.parametrize("run", [messages.EXPORT_RUN, "replaced"])
def test_other_reader_takes_neither_the_backups_check_nor_its_pause(backup, run):
    backup.do("COMITY.BACKUP", messages.CHECK_TARGET)
    assert ask(backup, messages.PauseWrites()) is True
    greet(other := backup.other_reader(), run)
    ask(other, messages.ResumeWrites(), dict[int, LogPosition])
    assert not backup.cluster.call(1, ("SET", "a", 1), within_ms=10)
    assert greet(backup, "run").wants_check


def test_silent_export_loses_its_session(backup, monkeypatch):
    monkeypatch.setattr(commands, "EXPORT_IDLE_NS", 10**8)
    greet(export := backup.other_reader())
    for silence_ms, reply in ((80, {}), (80, {}), (120, "error")):
        backup.cluster.run(silence_ms)
        assert ask(export, Fetch({}), Fetched) == reply


@pytest.mark.parametrize(
    ("reports", "end"),
    [
        (["1 5 leads still", "1 4 still"], (1, 5)),
        (["1 5 leads still"], None),
        (["1 4 still", "1 5 leads still", "1 6"], (1, 5)),
        (["1 4 still", "1 6"], None),
        (["1 5 leads", "1 5"], None),
        (["1 5 leads still", "2 6"], None),
    ],
)
def test_log_ends_at_the_barrier_only_where_it_is_known_to_have_stood_still(reports, end):
    positions = {
        node: LogPosition((int(term), int(index)), (1, 1), "leads" in flags, "still" in flags, ((1, 2, 3),))
        for node, (term, index, *flags) in enumerate(map(str.split, reports), 1)
    }
    assert barrier_position(Group("k", "raft", "linearizable"), positions, alone=False) == end
