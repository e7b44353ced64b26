"""In every cluster format, exactly the logged requests that conflict with a transaction's locks must wait."""

import random
from itertools import count

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.formats.versions import SUPPORTED
from comity.store.commands import two_phase
from comity.store.commands.transactions import encode_exec
from comity.store.old_formats import WITH_COLLECTIONS, WITH_GROUP_LOCKS, WITH_LOCKED_EXPIRY
from comity.store.payloads.batches import LOCKED

KEYS = "abcde"


class Shard:
    """A replica whose requests each have their own origin, so that one refusal does not cause the next."""

    def __init__(self, cluster_format):
        self.log = Log(format=cluster_format)
        self.replica, self.numbers = Replica(self.log), count(1)

    def run(self, *commands):
        self.log.propose(self.log.batch(list(commands), origin=next(self.numbers)))
        return self.replica.catch_up()[-1][0].replies

    def prepare(self, *commands):
        name = 1, 1, next(self.numbers)
        (vote,) = self.run(two_phase.encode_prepare(name, [7], 0, [], list(commands)))
        assert vote == two_phase.LOCKED or vote.startswith(b"$"), vote
        return name, vote

    def abort(self, name):
        self.run(two_phase.encode_decide(name, [7], False, 0))

    def refuses(self, command, form):
        if form == "prepare":
            name, vote = self.prepare(command)
            self.abort(name)
            return vote == two_phase.LOCKED
        return self.run(encode_exec([], [command]) if form == "exec" else command) == LOCKED


def fill(shard, rng):
    """Write all keys anew. Return the time at which each, or one of its fields, expires, if it does."""
    expiries = {}
    for key in KEYS:
        shard.run(words(f"DEL {key}"))
        kind, ttl_ms = rng.choice(["lasting", "key", "key", "field"]), rng.randint(1, 6)
        if kind == "field" and shard.log.format >= WITH_COLLECTIONS:
            replies = shard.run(words(f"HSET {key} f v g v"), words(f"HPEXPIRE {key} {ttl_ms} FIELDS 1 f"))
        else:
            replies = shard.run(words(f"SET {key} v" + ("" if kind == "lasting" else f" PX {ttl_ms}")))
        assert not replies[-1].startswith(b"-"), replies
        if kind != "lasting":
            expiries[key] = shard.log.now_ms + ttl_ms
    return expiries


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("seed", range(4))
def test_random_reads_wait_as_the_model_says_in_every_format(seed):
    rng = random.Random(seed)
    for cluster_format in range(SUPPORTED.oldest, SUPPORTED.newest + 1):
        shard, has_read_expired = Shard(cluster_format), False
        for _ in range(8):
            expiries, keys = fill(shard, rng), rng.sample(KEYS, 4)
            shared, exclusive = set(keys[1 : rng.randint(2, 4)]), set(keys[: rng.randrange(2)])
            commands = [f"EXISTS {key}" for key in sorted(shared)] + [f"SET {key} w" for key in exclusive]
            if cluster_format >= WITH_GROUP_LOCKS and rng.random() < 0.2:
                commands.append("DBSIZE")
                shared = set(KEYS)
            name, vote = shard.prepare(*map(words, commands))
            assert vote != two_phase.LOCKED
            for _ in range(8):
                shard.log.now_ms += rng.randrange(3)
                expired = {key for key in shared & expiries.keys() if expiries[key] <= shard.log.now_ms}
                blocked = exclusive | expired if cluster_format >= WITH_LOCKED_EXPIRY else exclusive
                read = rng.sample(KEYS, rng.randint(1, 2))
                command, form = words(f"EXISTS {' '.join(read)}"), rng.choice(["plain", "exec", "prepare"])
                if cluster_format >= WITH_GROUP_LOCKS and rng.random() < 0.2:
                    read, command = KEYS, words("DBSIZE")
                waits = not blocked.isdisjoint(read)
                assert shard.refuses(command, form) == waits, (cluster_format, commands, command, form)
                has_read_expired |= exclusive.isdisjoint(read) and not expired.isdisjoint(read)
            shard.abort(name)
            assert not shard.refuses(words(f"EXISTS {' '.join(KEYS)}"), "plain")
        assert has_read_expired, cluster_format
