"""`EventCut` on generated logs, with skewed clocks, and with copies that lag, overlap or have a gap."""

import random
from io import BytesIO

import pytest

from comity.backup.event_cut import EventCut
from comity.backup.format import Base, Entries, GroupManifest, RestorePoint
from comity.backup.replay import Replay
from comity.keyspaces.catalogue import DestructiveEvent
from comity.node.runtime.messages.backup import Group
from comity.replica import Committed, EntryKind
from comity.store.commands.transactions import encode_exec
from comity.store.commands.two_phase import encode_decide, encode_prepare
from comity.store.engines.memory import MemoryEngine
from comity.store.payloads.batches import encode_batch, encode_proposal
from comity.store.scripts.effects import encode_effects

NAMES = {0: "default", 1: ":db1:1", 2: ":db1:2", 3: ":db2"}
SHARDS, OTHER = (1, 2), 3
"""The groups that the event affects, and one that it does not."""
FLUSH, FREEZE = [b"FLUSHDB"], [b"COMITY.SEAL", b"9"]


class Logs:
    """The logs of the groups in `NAMES`. Each entry takes a millisecond, and each write has its own key."""

    def __init__(self, skews_ms=(0, 0, 0, 0)):
        self.entries = {number: [] for number in NAMES}
        self.writes, self.markers = {}, {}
        self.now_ms, self.skews_ms = 1000, skews_ms
        shares = {
            number: GroupManifest(Group(name, "raft", "linearizable"), Base(0), (0, 0), True)
            for number, name in NAMES.items()
        }
        self.replay = Replay(RestorePoint(0, 0, 0, shares), MemoryEngine(), BytesIO(), 1 << 20)

    def append(self, group, command):
        self.now_ms += 1
        index = len(self.entries[group]) + 1
        batch = encode_batch(index, 1, 1, 0, 2, [command], 9)  # A rejected batch would block its origin.
        payload = encode_proposal(self.now_ms + self.skews_ms[group], [batch])
        self.entries[group].append(Committed(index, 1, EntryKind.COMMAND, payload))

    def prepare(self, groups, *commands):
        """Log the votes of a transaction, and return the command that commits it."""
        name = (1, 1, self.now_ms)
        for group in groups:
            self.append(group, encode_prepare(name, groups, 9, [], commands))
        return encode_decide(name, groups, True, 0)

    def write(self, *groups):
        self.writes[key := b"%d" % self.now_ms] = set(groups)
        command = [b"SET", key, b"v"] if len(groups) == 1 else self.prepare(groups, [b"SET", key, b"v"])
        for group in groups:
            self.append(group, command)
        return key

    def mark(self):
        for group in SHARDS:
            self.append(group, [b"DEL", b"marker"])
            self.markers[group] = len(self.entries[group])

    def cut(self, command="FLUSHDB", is_done=True, rounds=None):
        """Replay the records that each of the `rounds` has copied. By default, one round has all."""
        fields = {"token": "token", "at_ms": 0, "user": "", "address": "", "keyspaces": ((":db1", 1),)}
        cut = EventCut(
            self.replay, DestructiveEvent(command=command, is_done=is_done, **fields), self.markers
        )
        for pieces in rounds or [[Entries(*each) for each in self.entries.items()]]:
            cut.feed(pieces)
            cut.advance()
        cut.resolve_transactions()
        return cut

    def holders(self, key):
        return {number for number, each in self.replay.image.machines.items() if each.context.cell(key)}


def copied(logs, draw, fault):
    """Return the rounds in which a backup has copied the logs."""
    rounds, victim = [[], []], draw.choice([*SHARDS, OTHER])
    for group in (*SHARDS, OTHER):
        entries = list(logs.entries[group])
        at = draw.randrange(len(entries))
        if (fault, group) == ("gap", victim):
            del entries[at]
        for start in range(0, len(entries), 3):
            is_late = (fault, group) == ("lag", victim) and start >= at
            rounds[is_late].append(Entries(group, entries[start : start + draw.randint(3, 5)]))
    return rounds


@pytest.mark.slow
@pytest.mark.parametrize("skew_ms", [0, 40])
@pytest.mark.parametrize("fault", ["none", "lag", "gap"])
def test_cut_has_whole_transactions_and_all_earlier_writes_or_reports_the_group(fault, skew_ms):
    for seed in range(25):
        draw = random.Random(seed)
        logs, phases = Logs([draw.randint(0, skew_ms) for _ in NAMES]), []
        for phase in range(4):
            phases.append([logs.write(*draw.sample([*SHARDS, OTHER], draw.randint(1, 3))) for _ in range(4)])
            if phase == 0:
                logs.mark()
            elif phase in SHARDS:
                logs.append(phase, FLUSH)
        logs.write(OTHER)
        cut = logs.cut(rounds=copied(logs, draw, fault))
        acknowledged, concurrent, between_flushes, later = phases

        for key, groups in logs.writes.items():
            assert not logs.holders(key) or groups - logs.holders(key) <= cut.left_behind, seed
        assert cut.left_behind <= (set() if fault == "none" else {OTHER}), seed
        assert fault == "gap" or cut.reached >= set(SHARDS), seed
        # Only its clock places a group without a marker.
        complete = cut.reached - cut.left_behind - ({OTHER} if skew_ms else set())
        assert all(logs.holders(key) >= logs.writes[key] & complete for key in acknowledged), seed
        assert all(logs.holders(key).isdisjoint(SHARDS) for key in later), seed
        if fault == "none" and not skew_ms:
            assert list(filter(logs.holders, logs.writes)) == acknowledged + concurrent, seed
        assert not any(1 in logs.holders(key) for key in between_flushes), seed


FORMS = {
    "transaction": lambda commands: encode_exec([], commands),
    "script": lambda commands: encode_effects([], commands, 0),
}


def log_atomically(logs, draw, flush=None):
    """Log some writes, and any `flush` among them, in a random form. Return the groups of each key."""
    form = draw.choice([*FORMS, "two phases"])
    groups = SHARDS if form == "two phases" else (draw.choice(SHARDS),)
    keys = [b"%d/%d" % (logs.now_ms, number) for number in range(draw.randint(1, 3))]
    commands = [[b"SET", key, draw.choice([b"v", b"FLUSHDB"])] for key in keys]
    if flush:
        commands.insert(draw.randint(0, len(commands)), flush)
    command = FORMS[form](commands) if form in FORMS else logs.prepare(groups, *commands)
    for group in groups:
        logs.append(group, command)
    return {key: set(groups) for key in keys}


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("seed", range(4))
def test_cut_has_exactly_the_transactions_and_scripts_that_precede_the_flush(seed):
    draw = random.Random(seed)
    for _ in range(15):
        logs, kept, left_out = Logs(), {}, {}
        for is_marked in (False, True):
            if is_marked:
                logs.mark()
            for _ in range(draw.randrange(5)):
                kept |= log_atomically(logs, draw)
        flush = [draw.choice([b"FLUSHDB", b"flushall"]), *draw.choice([[], [b"ASYNC"], [b"sync"]])]
        if draw.random() < 0.3:
            logs.append(draw.choice(SHARDS), flush)
        else:
            left_out |= log_atomically(logs, draw, flush)
        for _ in range(3):
            left_out |= log_atomically(logs, draw)
        assert not logs.cut().left_behind
        assert {key: found for key in kept | left_out if (found := logs.holders(key))} == kept


def test_group_is_reported_if_a_snapshot_has_a_commit_whose_vote_it_lacks():
    for copied_entries, left_behind in enumerate(({OTHER}, set(), set())):
        logs = Logs()
        key = logs.write(1, OTHER)
        logs.replay.feed(0, Entries(1, logs.entries[1]))
        del logs.entries[OTHER][copied_entries:]
        assert (logs.cut().left_behind, logs.holders(key)) == (left_behind, {1, OTHER} - left_behind)


def test_flush_that_was_prepared_before_the_marker_is_not_taken_for_the_event():
    logs = Logs()
    flushed, commit = logs.write(*SHARDS), logs.prepare(SHARDS, FLUSH)
    logs.mark()
    for group in SHARDS:
        logs.append(group, commit)
    kept = logs.write(*SHARDS)
    logs.append(1, FLUSH)
    logs.cut()
    assert (logs.holders(flushed), logs.holders(kept)) == (set(), set(SHARDS))


@pytest.mark.parametrize(
    ("command", "is_done", "holders"),
    [("SWAPDB", True, {2}), ("SWAPDB", False, set()), ("FLUSHDB", True, set())],
)
def test_only_a_finished_swap_lets_each_shard_continue_to_its_own_freeze(command, is_done, holders):
    logs = Logs()
    logs.mark()
    logs.append(1, FREEZE)
    between = logs.write(2)
    logs.append(2, FREEZE)
    later = logs.write(2)
    logs.cut(command, is_done)
    assert (logs.holders(between), logs.holders(later)) == (holders, set())
