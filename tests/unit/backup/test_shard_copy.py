"""A restore that copies stored records, compared with one that executes commands."""

from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace
from tests.support.backup_setup import start_backup

import comity
from comity.backup import bootstrap, shard_copy
from comity.backup.image import NO_ORIGIN, apply_commands, flush
from comity.backup.salvage import open_offline, salvage
from comity.backup.verify import first_difference
from comity.formats.versions import SUPPORTED
from comity.ops.backup_common import audit_records
from comity.server.config import ServerConfig
from comity.store.commands.migration import copy_commands
from comity.store.engines import layout
from comity.store.engines.memory import MemoryEngine
from comity.store.machine.state_machine import StateMachine
from comity.store.persistence.meta import EMPTY
from comity.store.state.probe_keys import make_probe_key

BACKUP_MS, RESTORE_MS = 3, 6


def write_randomly(machine: StateMachine, seed: int, prefixes: str) -> None:
    draw = Random(seed)
    for _ in range(60):
        key = f"{draw.choice(prefixes)}:{draw.randrange(30)}"
        words = " ".join(map(str, range(draw.choice((2, 10, 300)))))
        lines = [
            draw.choice([f"SET {key} 1", *(f"{add} {key} {words}" for add in ("SADD", "RPUSH", "HSET"))]),
            draw.choice([f"PEXPIREAT {key} {draw.randrange(1, 10)}", f"HPEXPIREAT {key} 99 FIELDS 1 0"]),
        ]
        apply_commands(machine, [line.encode().split() for line in lines])
    flush(machine)


def contents(machine: StateMachine) -> list[object]:
    """Return the keys, their counts and their indexes, and the number of collections that have rows."""
    context, stored = machine.context, list(machine.engine.scan(*layout.ALL_GROUPS))
    places = [place[layout.PREFIX_BYTES :] for place, _ in stored]
    return [
        [
            (place, at_ms, held if isinstance(held, bytes) else Counter(map(repr, held.content())))
            for place, (held, _, at_ms) in context.walk()
        ],
        (context.keys, context.expiry.count),
        [place for place in places if place[0] in (layout.FAMILY_EXPIRY, layout.FAMILY_FIELDS)],
        len({place[:9] for place in places if place[0] == layout.FAMILY_ROWS}),
        machine.ordered and list(context.ordered_index.between(b"", b"\xff", False)),
    ]


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("is_adopted", [False, True])
def test_copied_shard_equals_one_built_by_commands_also_after_more_writes(
    seed, is_adopted, monkeypatch
) -> None:
    monkeypatch.setattr(shard_copy, "SLICE_BYTES", 500)
    monkeypatch.setattr(shard_copy, "DELETED_KEYS", 3)

    def machine_in(engine: MemoryEngine, group: int) -> StateMachine:
        return StateMachine(group, engine, answers_for=NO_ORIGIN, ordered=bool(seed % 2))

    source, wanted, engine = (
        machine_in(MemoryEngine(), 9 if is_adopted else 5),
        machine_in(MemoryEngine(), 9),
        MemoryEngine(),
    )
    apply_commands(source, [[b"SET", make_probe_key(b"p"), b"1"]])
    write_randomly(source, seed, "aax")
    source.context.now_ms = BACKUP_MS
    cells = [(place[8:], cell) for place, cell in source.context.walk_unexpired() if place[8:9] == b"a"]
    for key, cell in cells:
        apply_commands(wanted, [] if 0 < cell[2] <= RESTORE_MS else copy_commands(key, cell))
    flush(wanted)
    if is_adopted:
        engine.write(source.engine.scan(*layout.ALL_GROUPS))
    assert len(cells) == shard_copy.copy_shard(
        source,
        engine,
        9,
        replace(EMPTY, version=SUPPORTED.newest, term=1),
        is_foreign=lambda key: key.startswith(b"x:"),
        now_ms=RESTORE_MS,
        on_copied=lambda _: None,
        is_adopted=is_adopted,
    )
    families = {place[layout.PREFIX_BYTES] for place, _ in engine.scan(*layout.ALL_GROUPS)}
    assert layout.FAMILY_ORIGINS not in families
    copy = machine_in(engine, 9)
    assert contents(copy) == contents(wanted)
    for machine in (copy, wanted):
        write_randomly(machine, seed + 100, "ab")
    assert contents(copy) == contents(wanted)


@pytest.mark.slow
def test_restored_node_serves_copied_shards_ranges_and_indexes(tmp_path, monkeypatch) -> None:
    backup = start_backup(count=1)
    backup.do("KEYSPACE", "CREATE", "s", "REPLICAS", 1, "SHARDS", 3)
    backup.do("KEYSPACE", "CREATE", "r", "REPLICAS", 1, "PARTITION", "range")
    backup.cluster.run(1000)
    backup.do("FT.CREATE", "words", "SCHEMA", "text", "TAG")
    for key in range(150):
        backup.do("HSET", f"{'srd'[key % 3]}:{key}", "text", "old")
    image = backup.image(backup.moment())
    image.release_memory()
    monkeypatch.delattr(bootstrap, "_load_batch")
    settings = ServerConfig(data=str(tmp_path / "node"))
    counts = bootstrap.bootstrap_cluster(image, settings, audit_records(["test"]))
    assert counts == {"default": 50, "s": 50, "r": 50}
    with comity.open(tmp_path / "node") as store:
        call = store.redis(protocol=2).execute_command
        assert [call("HSET", key, "text", "new") for key in ("s:0", "r:1", "d:2", "r:new")] == [0, 0, 0, 1]
        assert call("DBSIZE") == 151
        assert call("FT.SEARCH", "words", "@text:{old}", "LIMIT", 0, 0) == [147]


@pytest.mark.slow
def test_restore_of_an_overfull_cache_evicts_nothing(tmp_path) -> None:
    backup = start_backup(count=1)
    backup.do("KEYSPACE", "ALTER", "default", "SHARDS", 2)
    backup.cluster.run(2000)
    for key in range(50):
        backup.do("SET", key, bytes(50_000))
    backup.do("CONFIG", "SET", "maxmemory", "77777777", "maxmemory-policy", "allkeys-random")
    image = backup.image(backup.moment())
    image.release_memory()
    (limit,) = [name for name, value in image.catalogue.settings.items() if value == "77777777"]
    image.catalogue.settings[limit] = "1000000"
    settings = ServerConfig(data=str(tmp_path / "node"))
    bootstrap.bootstrap_cluster(image, settings, audit_records(["test"]))
    with open_offline(settings) as host:
        assert not first_difference(image, salvage([host], MemoryEngine())[0])
