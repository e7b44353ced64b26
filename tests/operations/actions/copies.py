"""Backups, restores, exports and imports."""

import json
import signal
import time
from contextlib import closing
from functools import partial

from tests.operations.actions.definitions import await_keyspace, is_in_default
from tests.operations.history import Finding, require_equal, views
from tests.operations.reading import INDEX, UNTRACKED, read_area, read_modes
from tests.operations.sites import PATIENCE_S
from tests.support.waiting import until

RESTORED, IMPORTED = SPARE_DATABASES = 8, 9
PARTIAL = "pass --partial|the backup has later writes"


def await_recovery_point(world) -> None:
    began_ms = time.time() * 1000

    def is_recent() -> bool:
        return (json.loads(world.primary.call("COMITY.BACKUP")) or {}).get("newest_ms", 0) > began_ms

    until("the backup has a new recovery point", is_recent, PATIENCE_S, pause_s=0.2)


def back_up(world, random):
    """End the backup, so that it starts again, or verify it."""
    yield ("backup",)
    if (choice := random.random()) < 0.2:
        world.tool(random, "backup", "verify", *world.archive)
    elif choice < 0.5:
        # A stop that reports missing writes has stopped the backup too, as it must during an outage.
        done = "no backup|Start the backup again"
        world.tool(random, "backup", "stop", "--url", world.primary.url, done=done)
    else:
        world.backup.restart(signal.SIGTERM)
    await_recovery_point(world)


def _restore(world, random, *words, **options) -> tuple[float, float]:
    """Restore the latest recovery point or an earlier one, and return the period that contains it."""
    at_s = round(random.uniform(max(world.backup_since_s, time.time() - 30), time.time()), 3)
    at = ("--at", at_s) if random.random() < 0.7 else ()
    point = json.loads(world.tool(random, "restore", *world.archive, *at, *words, "--json", **options).output)
    if at and point["cut_ms"] > at_s * 1000 + 1:
        raise Finding(f"--at {at_s} restored {point}")
    return point["since_ms"] / 1000, point["at_ms"] / 1000


def restore_cluster(world, random):
    yield ()
    with closing(world.new_site("restored")) as site:
        period = _restore(
            world,
            random,
            "--data",
            site.path,
            "--users=old",
            "--unencrypted",
            steps=20,
            refusals=f"{PARTIAL}|already contains node data|was interrupted",
        )
        site.start()
        world.check_copy(site, *period)
        world.check_definitions(site, *period)


def _empty(site, database: int) -> None:
    for index in site.call("FT._LIST", database=database):
        site.call("FT.DROPINDEX", index, database=database, done="index")
    site.call("DEL", "none", *site.call("KEYS", "*", database=database), database=database)


def restore_part(world, random):
    """Restore a database or a keyspace under another name, into the running cluster."""
    area, site, name = random.choice(world.areas[1:]), world.primary, UNTRACKED[:-1]
    if is_in_default(world, area):
        return
    yield (name if area.keyspace else RESTORED,)
    if area.keyspace:
        words, read = ("--keyspace", area.keyspace, "--as", name), partial(read_area, site, 0, UNTRACKED)
    else:
        _empty(site, RESTORED)
        words, read = (
            ("--database", area.database, "--as-database", RESTORED),
            partial(read_area, site, RESTORED),
        )
    refusals = f"{PARTIAL}|not empty|already exists|is not in this recovery point|change feed"
    try:
        period = _restore(world, random, *words, "--url", site.url, steps=40, refusals=refusals, observe=read)
        if area.keyspace and json.loads(site.call("KEYSPACE", "INFO", name))["state"] != "active":
            raise Finding(f"the restore has ended before keyspace {name} exists")
        found = {key.replace(UNTRACKED.encode(), area.prefix.encode()): view for key, view in read().items()}
        if area.is_leaderless:
            area.require_each_key(found, *period)
        else:
            area.matching(found, *period, ignored={INDEX} if area.keyspace else set())
    finally:
        if area.keyspace:
            if name in read_modes(site):  # A restore that was killed may have left it in creation.
                await_keyspace(site, name)
            site.call("KEYSPACE", "DROP", name, "DELETE", done="no keyspace")
            until(f"{name} is dropped", lambda: name not in read_modes(site), PATIENCE_S, pause_s=0.2)
        else:
            _empty(site, RESTORED)


def export(world, random):
    """Export the cluster, and import the file into a new one."""
    yield ()
    path, began_s = world.home / f"{next(world.numbers)}.rdb", time.time()
    words = (
        "export",
        path,
        "--partial",  # A leaderless keyspace may have a replica that is down.
        "--flavor",
        random.choice(("redis", "valkey")),
        "--url",
        world.primary.url,
        "--json",
    )
    period = began_s, json.loads(world.tool(random, *words, steps=80).output)["at_ms"] / 1000
    with closing(world.new_site("exported")) as site:
        site.start()
        world.tool(random, "import", path, "--url", site.url, "--overwrite", steps=30)
        world.check_copy(site, *period, has_indexes=False)
        world.check_definitions(site, *period, kind="library")
    path.unlink()


def import_data(world, random):
    """Import from another running cluster into a database of this one."""
    yield (IMPORTED,)
    source, read = world.source, partial(read_area, world.primary, IMPORTED)
    source.step(30)
    _empty(world.primary, IMPORTED)
    words = "import", f"{source.site.url}/0", "--url", f"{world.primary.url}/{IMPORTED}"
    world.tool(random, *words, "--database", 0, "--overwrite", steps=60, observe=read)
    require_equal("the imported database", read(), views(source.state))
