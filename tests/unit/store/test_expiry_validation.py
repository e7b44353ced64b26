"""How one replica validates reads of data that has expired, but is not reclaimed."""

from random import Random

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.formats.resp import OK
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.scripts.effects import encode_effects
from comity.store.scripts.overlay import STALE, Overlay

TICK = words("SET time 1")


def filled(ttls_ms, reclaimed=0, entry_format=14):
    limits = StoreLimits(replicated=ReplicatedLimits(reclaimed_per_entry=reclaimed, node_entries=4))
    replica = Replica(Log(format=entry_format), limits=limits)
    for ttl in ttls_ms:
        replica.run(words(f"HSETEX h PX {ttl} FIELDS 1 {ttl} v"), words(f"SET k{ttl} v PX {ttl}"))
    return replica


def commit_of(replica, read):
    overlay = Overlay(replica.machine.context)
    overlay.listings, overlay.stamps_listings = {}, True
    overlay.call(words(read))
    return encode_effects([*overlay.reads.values(), *overlay.listings], [TICK], overlay.now_ms)


@pytest.mark.parametrize("entry_format", [13, 14])
@pytest.mark.parametrize("read", ["HLEN h", "KEYS k*"])
def test_expiry_is_a_conflict_from_format_14_also_after_a_restart(read, entry_format):
    replica = filled([5], entry_format=entry_format)
    commit = commit_of(replica, read)
    replica.flush()
    replica.sync()
    replica.crash()
    replica.log.now_ms += 5
    assert (replica.run(commit) == [OK]) == (entry_format == 13)


@pytest.mark.parametrize("read", ["HLEN h", "KEYS k*", "KEYS k*1", "SCAN 0 MATCH k* COUNT 100"])
def test_backlog_of_expired_data_neither_hides_nor_adds_conflicts(read):
    def outcomes(reclaimed):
        random = Random(1)
        replica = filled(random.sample(range(1, 80), 20), reclaimed)
        for _ in range(50):
            commit = commit_of(replica, read)
            replica.log.now_ms += random.randrange(4)
            yield from replica.run(commit)

    expected = list(outcomes(64))
    assert len(set(expected)) == 2
    assert list(outcomes(0)) == expected


@pytest.mark.parametrize(("elapsed_ms", "reason"), [(4, b""), (5, STALE)])
def test_long_script_is_stale_if_a_field_expires_before_it_first_reads_the_hash(elapsed_ms, reason):
    replica = filled([5, 10])
    replica.log.now_ms += 5
    replica.run(TICK)
    overlay = Overlay(replica.machine.context)
    replica.log.now_ms += elapsed_ms
    replica.run(TICK)
    overlay.expect_changes()
    overlay.call(words("HLEN h"))
    assert overlay.abort_reason == reason
