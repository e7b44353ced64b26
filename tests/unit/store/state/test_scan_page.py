"""SCAN outside the log, which treats a page's first keys together, beside the logged one, which does not."""

import random

import pytest
from msgspec.structs import replace
from tests.support.replies import parse_reply
from tests.support.state_machines import Log, Replica, words

from comity.store.compat import cursors
from comity.store.state import scan_page
from comity.store.state.probe_keys import make_probe_key

PROBE_KEY = make_probe_key(b"key1")
WRITES = ["SET # v", "SET # v PX 5", "SET # v PX 900000", "SADD # m", "HSET # f v", "PEXPIRE # 5", "DEL #"]


def changed_replicas(rng):
    """Yield a replica after each of several rounds of writes, some of which are flushed."""
    replica = Replica(Log())
    replica.run([b"SET", PROBE_KEY, b"v"])
    for _ in range(6):
        keys = [f"key{rng.randrange(400)}" for _ in range(rng.choice([3, 30, 300]))]
        replica.run(*[words(rng.choice(WRITES[: rng.choice([5, 7])]).replace("#", key)) for key in keys])
        job = replica.machine.begin_flush(replica.log.format) if rng.random() < 0.6 else None
        replica.log.now_ms += rng.choice([0, 10])
        replica.run(words(f"SET key{rng.randrange(400)} v"))
        yield replica
        if job is not None:
            job.run()
            replica.machine.end_flush(job)


@pytest.mark.parametrize("seed", range(12))
def test_a_local_scan_gives_the_pages_of_a_logged_one(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(scan_page, "MAX_HEAD_BYTES", rng.choice([200, 1 << 20]))
    monkeypatch.setattr(cursors, "BUCKET_BITS", rng.choice([cursors.BUCKET_BITS, 57]))
    listed = 0
    for replica in changed_replicas(rng):
        context = replica.machine.context
        for _ in range(30):
            options = rng.choice(["", "MATCH key1*", "MATCH *[27]", "TYPE set", "MATCH k*3* TYPE string"])
            position = cursors.position_argument(rng.getrandbits(64)).decode()
            command = words(f"SCAN {position} COUNT {rng.choice([1, 2, 10, 100, 1000])} {options}")
            logged, limits = replica.run(command)[0], context.limits
            assert replica.machine.read([command], 2)[0] == logged
            listed += len(parse_reply(logged)[1])
            context.limits = replace(limits, answer_bytes=rng.randrange(1, 900))
            local = replica.machine.read([command], 2)[0]
            with monkeypatch.context() as patch:
                patch.setattr(scan_page, "MAX_HEAD_KEYS", 0)
                assert replica.machine.read([command], 2)[0] == local
            context.limits = limits
    assert listed > 100


@pytest.mark.parametrize(("count", "is_long"), [(100, False), (1000, True)])
def test_only_a_large_page_becomes_a_long_read(count, is_long):
    replica = Replica(Log())
    replica.run([b"MSET", *[word for number in range(3000) for word in (b"key%d" % number, b"v")]])
    replica.flush()
    _, stop = replica.machine.try_read([words(f"SCAN 1 MATCH other* COUNT {count}")], 2)
    assert (stop is not None) == is_long
