"""Flushes, swaps and drops, which race with the clients, and their undoing."""

import json
import time
from contextlib import nullcontext
from typing import NamedTuple

from tests.operations.actions.copies import SPARE_DATABASES
from tests.operations.actions.definitions import await_keyspace, is_in_default, store_of
from tests.operations.areas import changing
from tests.operations.history import Entry, Finding, differing, views
from tests.operations.reading import INDEX, UNTRACKED, read_modes
from tests.operations.sites import PATIENCE_S, Refused, Unavailable, patiently
from tests.support.waiting import until

UNDO_REFUSALS = (
    "may lack its last writes|has no copy of it|does not show the index|"
    "its maxmemory is|swapped since|dropped by event|another `restore"
)
NEWER_KEYSPACE = "which was created later"
KEPT_EVENTS = 64
RETENTIONS_S = range(100, 200)
SWAP_TIMEOUT_S = 3.0
"""A swap that has lost its client is finished or cancelled within this time."""


class Event(NamedTuple):
    number: int
    command: tuple
    before: dict
    """For each affected area, the states that it may have had just before the event."""
    stores: dict
    """The keyspace of each database at that time."""
    setting: tuple
    """The name and value of a setting that was dropped with its keyspace."""


def _setting(world, name: str) -> str:
    return b"".join(world.primary.call("CONFIG", "GET", name)[1:]).decode()


def _events(world) -> list[dict]:
    return json.loads(world.primary.call("COMITY.DESTRUCTIVE"))


def _destroy(world, random, changes, command, database=0, done="", send=None, setting=()) -> None:
    """Send a command amid a burst of writes, and remember its first event."""
    world.note(f"database {database}: {command}")
    stores, began_ms = dict(world.stores), int(time.time() * 1000)
    names = {"default" if is_in_default(world, area) else store_of(world, area) for area in changes}
    for area in changes:
        area.hurry()
    time.sleep(random.random() * 0.03)
    if send:
        send()
    else:
        world.primary.call(*command, database=database, done=done)
    own = [
        each
        for each in _events(world)
        if each["at_ms"] >= began_ms
        and each["command"].startswith(command[0])
        and names & {name for name, _ in each["keyspaces"]}
    ]
    if own:
        world.note(f"events {own}")
        before = {area: change.before for area, change in changes.items()}
        world.events.append(Event(own[0]["number"], command, before, stores, setting))


def flush(world, random):
    database = random.choice((None, 0, 1, 2))
    reached = [area for area in world.areas if database in (None, area.database)]
    yield *reached, *(SPARE_DATABASES if database is None else ())
    with changing([area for area in reached if area.database or is_in_default(world, area)]) as changes:
        for change in changes.values():
            change.expect({})
        _destroy(world, random, changes, ("FLUSHALL" if database is None else "FLUSHDB",), database or 0)
    for area in reached:
        if area not in changes:
            area.verify()


def swapdb(world, random):
    one, two = world.areas[1:3]
    yield one, two
    site, marker, token = world.primary, f"{UNTRACKED}swap", b"%d" % next(world.numbers)

    def swap() -> None:
        try:
            (reply,) = site.send(0, [("SWAPDB", 1, 2)])
        except Unavailable:
            time.sleep(SWAP_TIMEOUT_S)
            if site.call("GET", marker, database=2) != token:
                raise
        else:
            if isinstance(reply, str):
                raise Refused(reply)

    site.call("SET", marker, token, database=1)
    with changing([one, two]) as changes:
        with one.lock, two.lock:
            changes[one].expect(two.state)
            changes[two].expect(one.state)
            changes[one].raced = changes[two].raced = changes[one].raced | changes[two].raced
            loose = changes[one].version.loose | changes[two].version.loose
            changes[one].version.loose = changes[two].version.loose = loose
        _destroy(world, random, changes, ("SWAPDB",), send=lambda: patiently("SWAPDB succeeds", swap))
        world.stores |= {1: world.stores[2], 2: world.stores[1]}


def drop_keyspace(world, random):
    area = random.choice(world.areas[1:])
    if is_in_default(world, area):
        return
    name, site = store_of(world, area), world.primary
    yield area, name
    how = random.choice(("KEEP", "DELETE")) if area.keyspace else "DELETE"
    setting = (
        () if area.is_leaderless else (f"{name}:comity-changes-retention", str(random.choice(RETENTIONS_S)))
    )
    if setting:
        site.call("CONFIG", "SET", *setting)
    defining = world.defining(f"keyspace {name}", None) if area.keyspace else nullcontext()

    def is_dropped() -> bool:
        if area.keyspace:
            return name not in read_modes(site)
        return [name.encode(), b"dropping"] not in [row[::3] for row in site.call("KEYSPACE", "LIST")]

    with changing([area]) as changes, defining:
        if how == "DELETE":  # An index belongs to its database.
            changes[area].expect({INDEX: area.state[INDEX]} if area.keyspace and INDEX in area.state else {})
        _destroy(world, random, changes, ("KEYSPACE", "DROP", name, how), done="no keyspace", setting=setting)
        until(f"{name} is dropped", is_dropped, PATIENCE_S, pause_s=0.1)


def _is_indexed(area, key: bytes) -> bool:
    return key == INDEX or area.is_document(key)


def drop_index(world, random):
    area = random.choice(world.areas)
    if INDEX not in area.state:
        return
    yield area, f"indexes of database {area.database}"
    deletes = random.random() < 0.7
    with changing([area]) as changes:
        gone = {key for key in area.state if _is_indexed(area, key)} if deletes else {INDEX}
        changes[area].expect({key: each for key, each in area.state.items() if key not in gone})
        command = "FT.DROPINDEX", f"{area.prefix}docs", *["DD"] * deletes
        _destroy(world, random, changes, command, area.database, done="index")


def _undone(world, event: Event, area, before: dict) -> dict:
    """Return what an area must hold after an undo. An index that was created since the event stays."""
    if event.command[0] == "FT.DROPINDEX":
        return area.state | {key: each for key, each in before.items() if _is_indexed(area, key)}
    is_newer = event.command[0].startswith("FLUSH") and area.keyspace and not is_in_default(world, area)
    if is_newer and before.keys() <= {INDEX}:  # The flush had deleted no key with that prefix.
        return area.state | before
    if event.command[0] == "SWAPDB" and event.stores != world.stores:
        area = world.areas[3 - area.database]
    return {key: each for key, each in area.state.items() if key == INDEX} | before


def _present_area(world, event: Event, area):
    """Return where an area's data is now: a later swap has taken it to another database."""
    is_swapped = area.database and event.command[0] != "SWAPDB" and event.stores != world.stores
    return world.areas[3 - area.database] if is_swapped else area


def undo(world, random):
    if not world.events:
        return
    event = random.choice(world.events[-4:])
    before = {_present_area(world, event, area): states for area, states in event.before.items()}
    names = [area.keyspace for area in before if area.keyspace]
    yield *before, *event.before, *names, *(SPARE_DATABASES if event.command[0] == "FLUSHALL" else ())
    world.events.remove(event)
    if _events(world)[-1]["number"] - event.number > KEPT_EVENTS // 2:
        raise Refused("the cluster may forget the event")
    world.note(f"undo of {event.command} in {[area.name for area in before]}")
    set_again = {event.setting and _setting(world, event.setting[0])} & {*map(str, RETENTIONS_S)}
    for name in names:  # A dropped keyspace may come back.
        world.definitions[f"keyspace {name}"].propose({}, loose=[f"keyspace {name}"])
    try:
        with changing(list(before), pauses=True) as changes:
            wanted = {area: [_undone(world, event, area, each) for each in before[area]] for area in before}
            _restore(world, random, event, changes, wanted)
    finally:
        if event.command[0] == "SWAPDB":
            _read_stores(world)
        for name in names:
            if mode := read_modes(world.primary).get(name):
                await_keyspace(world.primary, name)
            history = world.definitions[f"keyspace {name}"]
            history.confirm(history.propose({history.name: Entry(mode)}))
    if event.setting and _setting(world, event.setting[0]) not in (event.setting[1], *set_again):
        raise Finding(f"the undo of {event.command} has not restored {event.setting}")
    for area in world.areas:
        if area not in before:
            area.verify()


def _read_stores(world) -> None:
    statuses = [json.loads(world.primary.call("COMITY.STATUS")) for _ in world.primary.founders]
    newest = max(statuses, key=lambda status: status["catalogue"]["version"])["databases"]
    is_swapped = newest.get(":db1") == 2 or newest.get(":db2") == 1
    world.stores |= {1 + is_swapped: ":db1", 2 - is_swapped: ":db2"}


def _restore(world, random, event: Event, changes: dict, wanted: dict) -> None:
    for area, change in changes.items():
        for state in wanted[area]:
            change.expect(state)
        if event.command[0] == "SWAPDB":
            change.version.loose.update(*(each.state for each in changes))
    words = "restore", *world.archive, "--before", event.number, "--yes", "--url", world.primary.url

    def observe() -> dict:
        return {area: area.read() for area in changes}

    def restore(*options, refusals=UNDO_REFUSALS) -> None:
        world.tool(random, *words, *options, steps=80, refusals=refusals, observe=observe)

    try:
        try:
            restore(refusals=f"{UNDO_REFUSALS}|{NEWER_KEYSPACE}")
        except Refused as refusal:
            if str(refusal) != NEWER_KEYSPACE:
                raise
            restore("--database", 0)  # As the error advises.
            restore()
    except Refused:  # An attempt that was killed, or that said so, may have changed keys.
        for area, found in observe().items():
            changes[area].after = area.state if found == views(area.state) else None
        raise
    for area, found in observe().items():
        changes[area].after = min(wanted[area], key=lambda state: len(differing(found, views(state))))
