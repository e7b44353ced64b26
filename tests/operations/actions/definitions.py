"""Actions that add data, or change keyspaces, indexes, settings, users and functions."""

import json
from contextlib import nullcontext
from functools import partial

from tests.operations.areas import LARGE, changing, words
from tests.operations.history import Entry
from tests.operations.reading import INDEX, LIBRARIES, SETTINGS, USERS
from tests.operations.sites import PATIENCE_S, Refused
from tests.support.settling import has_finished
from tests.support.waiting import until

LOG_MODES = ("raft", "raft", "raft", "chain", "primary-backup")
LEADERLESS_MODES = ("paxos", "quorum")


def store_of(world, area) -> str:
    """Return the name of an area's own keyspace, which need not exist."""
    return area.keyspace or world.stores[area.database]


def is_in_default(world, area) -> bool:
    return area.database == 0 and not (area.keyspace and world.definition(f"keyspace {area.keyspace}"))


def await_keyspace(site, name: str, mode: str = "") -> None:
    def is_finished(call) -> bool:
        info = json.loads(call("KEYSPACE", "INFO", name))
        return mode in ("", info["replication"]) and has_finished(call, name)

    for node in site.founders:
        probe = partial(is_finished, partial(site.call, node=node))
        until(f"keyspace {name} settles at {node.name}", probe, PATIENCE_S, retry_on=Refused, pause_s=0.2)


def _define_keyspace(world, random, verb: str, area) -> None:
    name = store_of(world, area)
    mode = (
        random.choice(LEADERLESS_MODES if area.is_leaderless else LOG_MODES) if name != "default" else "raft"
    )
    command = "KEYSPACE", verb, name, "REPLICATION", mode, "SHARDS", random.choice((1, 1, 2, 3))
    # Every copy has to keep the mark, or a later flush deletes too much. An upgrade sets it by itself.
    if verb == "CREATE" and world.primary.call("CONFIG", "GET", "comity-spared-from"):
        command += "SPAREDFROM", "all"
    world.note(str(command))

    def is_accepted() -> bool:
        try:
            world.primary.call(*command, done="already" if verb == "CREATE" else "")
        except Refused as refusal:
            if "still being removed" in str(refusal):
                return False
            raise
        return True

    with world.defining(f"keyspace {name}", mode) if area.keyspace else nullcontext():
        until(f"the earlier keyspace {name} is removed", is_accepted, PATIENCE_S, pause_s=0.5)
        await_keyspace(world.primary, name, mode)
    area.verify()


def create_keyspace(world, random):
    area = random.choice(world.areas[3:])
    if is_in_default(world, area):
        yield area, area.keyspace
        _define_keyspace(world, random, "CREATE", area)


def alter_keyspace(world, random):
    area = random.choice(world.areas)
    if not (area.keyspace and is_in_default(world, area)):
        yield (store_of(world, area),)
        _define_keyspace(world, random, "ALTER", area)


def create_index(world, random):
    area = random.choice(world.areas)
    if INDEX not in area.state and not area.is_leaderless:
        yield (area,)
        field = random.choice((b"colour", b"size"))
        is_full_text = world.is_upgraded and field == b"colour"
        name, analysis = f"{area.prefix}docs", b"redis" if is_full_text else b"plain"
        schema = (
            ("LANGUAGE", "english", "SCHEMA", field, "TEXT")
            if is_full_text
            else ("ANALYSIS", "plain", "SCHEMA", field, "TAG")
        )
        command = "FT.CREATE", name, "PREFIX", 1, f"{area.prefix}doc-", *schema
        world.note(f"{area.name}: {command}")
        with changing([area]) as changes:
            changes[area].expect(area.state | {INDEX: Entry((field, analysis, ()))})
            world.primary.call(*command, database=area.database, done="exists")
        if is_full_text:
            alias = f"{area.prefix}current".encode()
            with changing([area]) as changes:
                changes[area].expect(area.state | {INDEX: Entry((field, analysis, (alias,)))})
                world.primary.call("FT.ALIASUPDATE", alias, name, database=area.database)


def load_data(world, random):
    """Write many keys. A database may also get a large value, and an exemption from the memory limit."""
    area = random.choice(world.areas)
    yield (area,)
    area.step(30)
    if world.has_large_value and area.database and not any(LARGE in each.state for each in world.areas):
        world.note(f"{area.name} gets a large value")
        world.primary.call("CONFIG", "SET", f"{store_of(world, area)}:maxmemory", 0)
        letter = random.choice("abcdef")
        area.write([words("RPUSH", LARGE.decode(), *(str(n).ljust(4000, letter) for n in range(300)))])
    area.verify()


def change_setting(world, random):
    name = random.choice(list(SETTINGS))
    # The model has no eviction, so a limit must not reach a large value that an undo has put back.
    yield f"setting {name}", *(world.areas[1:3] if name == "maxmemory" else ())
    for area in world.areas[1:3] if name == "maxmemory" else ():
        if LARGE in area.state:
            world.primary.call("CONFIG", "SET", f"{store_of(world, area)}:maxmemory", 0)
    with world.defining(f"setting {name}", value := random.choice(SETTINGS[name])):
        world.note(f"{name} = {value}")
        world.primary.call("CONFIG", "SET", name, value)


def change_user(world, random):
    name, pattern = random.choice(USERS), random.choice((None, f"~{random.randrange(1000)}*", "~*"))
    yield (f"user {name}",)
    with world.defining(f"user {name}", pattern):
        command = (
            ("SETUSER", name, "reset", "on", "nopass", "+@read", pattern) if pattern else ("DELUSER", name)
        )
        world.primary.call("ACL", *command)


def change_library(world, random):
    name, number = random.choice(LIBRARIES), random.randrange(1000)
    yield (f"library {name}",)
    code = f"#!lua name={name}\nredis.register_function('{name}', function() return {number} end)"
    with world.defining(f"library {name}", code if number % 4 else None):
        command = ("LOAD", "REPLACE", code) if number % 4 else ("DELETE", name)
        world.primary.call("FUNCTION", *command, done="not found")
