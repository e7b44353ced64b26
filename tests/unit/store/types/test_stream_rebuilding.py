"""Streams of any size are encoded in bounded pieces, and rebuilt with bounded commands."""

import random

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.store.rdb.flavors import Flavor
from comity.store.rdb.payloads import with_footer
from comity.store.types.streams import dumping, rebuilding


def stored(replica: Replica):
    return replica.machine.context.cell(b"k")[0]


def shown(replica: Replica) -> list[bytes]:
    reads = ["XINFO STREAM k", "XRANGE k - +", "XINFO GROUPS k", "XPENDING k g0", "XPENDING k g1"]
    pel = stored(replica).trees[1]
    records = [held for _, values in pel.spans() for held in values if held]
    return [*replica.run(*map(words, reads)), *sorted(record[2:] for record in records)]  # Without owners.


def random_stream(seed: int) -> Replica:
    rng, replica = random.Random(seed), Replica(Log())
    replica.run(words("XGROUP CREATE k g0 0 MKSTREAM"), words("XGROUP CREATE k g1 0"))
    for number in range(1, rng.randrange(60)):
        group, consumer, earlier = f"g{rng.randrange(2)}", f"c{rng.randrange(3)}", rng.randint(1, number)
        lines = [f"XADD k {number} f {number}"] * 5 + [f"XDEL k {earlier}"] * (seed % 2)
        lines += [f"XREADGROUP GROUP {group} {consumer} COUNT 3 STREAMS k >"] * 2
        lines += [f"XTRIM k MINID {earlier}", f"XACK k {group} {earlier}"]
        lines += [f"XCLAIM k {group} {consumer} 0 {earlier} TIME {number}"]
        replica.run(words(rng.choice(lines)))
    return replica


@pytest.mark.parametrize("seed", range(16))
def test_plain_commands_rebuild_entries_counters_and_pending_entries(seed: int) -> None:
    source = random_stream(seed)
    wanted, commands = shown(source), list(rebuilding.plain_commands(b"k", stored(source)))
    replies = source.run(words("DEL k"), *map(list, commands))
    assert not [reply for reply in replies if reply.startswith(b"-")]
    assert shown(source) == wanted


def test_stream_is_restored_only_if_it_is_small_and_portable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rebuilding, "MAX_DUMP_BYTES", 20_000)
    replica = Replica(Log())
    for size, restores in ((16_377, True), (16_378, False), (20_000, False)):
        replica.run(words("DEL k"), [b"XADD", b"k", b"1", b"f", b"x" * size])
        names = {command[0] for command in rebuilding.rebuild(b"k", stored(replica))}
        assert (b"RESTORE" in names) == restores != (b"XADD" in names)


def test_large_entries_and_many_pending_ids_come_in_bounded_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dumping, "LISTPACK_BYTES", 1000)
    monkeypatch.setattr(dumping, "STEP_IDS", 10)
    replica = Replica(Log())
    replica.run(*(words(f"XADD k {number} f {'x' * 400}") for number in range(1, 120)))
    replica.run(words("XGROUP CREATE k g0 0"), words("XREADGROUP GROUP g0 c STREAMS k >"))
    wanted, pieces = shown(replica), list(dumping.to_rdb(stored(replica), 0, Flavor.VALKEY))
    assert max(map(len, pieces)) < 1000
    assert replica.run([b"RESTORE", b"k", b"0", with_footer(b"".join(pieces)), b"REPLACE"]) == [b"+OK\r\n"]
    assert shown(replica) == wanted
