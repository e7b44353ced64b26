"""Generated commands: the events explain every change of the keys, and all replicas record the same bytes."""

import msgspec
import pytest
from tests.support.generated_logs import Workload, disturb
from tests.support.state_machines import Log, Replica

from comity.replica import SeededRng
from comity.store.engines import layout
from comity.store.feed.records import FLUSH, NO_TYPE, OLDEST, FeedSettings, configure_command
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.state.change_feed import ChangeFeed
from comity.store.types.json import stored
from comity.store.values.value import JSON_DOCUMENT

REPLICATED = ReplicatedLimits(reclaimed_per_entry=1, node_entries=4)


def text_of(value):
    return stored.text_of(value) if value.kind is JSON_DOCUMENT else None


def contents(replica):
    """Return each stored key's (type, expiry time, text, elements), also if it awaits reclaiming."""
    return {
        place[layout.HASH_BYTES :]: (b"string", expires_ms, value, b"")
        if value.__class__ is bytes
        else (value.kind.name, expires_ms, text_of(value), msgspec.msgpack.encode(list(value.content())))
        for place, (value, _, expires_ms) in replica.machine.context.walk()
    }


def stored_feed(replica):
    replica.flush()
    rows = replica.engine.scan(*layout.ALL_GROUPS)
    rows = ((key[layout.PREFIX_BYTES :], value) for key, value in rows)
    return [row for row in rows if row[0][0] == layout.FAMILY_FEED]


def check(seed, entry_count):
    random, log = SeededRng(seed, "feed"), Log()
    plain = Replica(log, limits=StoreLimits(replicated=REPLICATED))
    other = Replica(log, limits=StoreLimits(cache_bytes=300, replicated=REPLICATED))
    local = ChangeFeed()
    local.listen(lambda: None, wanted=True)
    plain.run(configure_command(FeedSettings(1, 1, random.pick((20, 200)), random.pick((600, 1 << 20)))))
    workload, model, before, position, job, event_count = Workload(random, plain), {}, {}, 1, None, 0
    for _ in range(entry_count):
        workload.append()
        other.machine.watch(local)
        plain.catch_up()
        other.catch_up()
        local.publish()
        page, _ = plain.machine.feed.read(position, b"", 1000)
        assert page.is_at_end
        position, named = page.position, set()
        for event in (event for entry in page.entries for event in entry.events):
            event_count += 1
            if event.op == FLUSH:
                named |= model.keys()
                model.clear()
            elif event.type == NO_TYPE:
                del model[event.key]
            else:
                model[event.key] = event[3:]
            named.add(event.key)
        now = contents(plain)
        assert model == {key: content[:3] for key, content in now.items()}
        assert {key for key in now if now[key] != before.get(key)} <= named
        before = now
        job = disturb(random, other, plain, job)
        assert other.machine.feed.read(OLDEST, b"", 1000) == plain.machine.feed.read(OLDEST, b"", 1000)
    assert event_count > entry_count // 4
    if job is not None:
        job.run()
        other.machine.end_flush(job)
    log.noop()
    for replica in (plain, other):
        replica.catch_up()
    assert stored_feed(other) == stored_feed(plain)
    assert other.machine.digest() == plain.machine.digest()


@pytest.mark.slow
@pytest.mark.ci_cases("0", "1", "2", "3", "4", "5", "6", "7")
@pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(n, marks=pytest.mark.slow) for n in range(4, 60))]
)
def test_events_replay_to_the_state_and_are_the_same_on_all_replicas(seed):
    check(seed, 200)
