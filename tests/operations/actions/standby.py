"""Following, cutting over and promoting. A promoted standby is checked and discarded; the primary stays."""

import json
import re
import threading
import time
from contextlib import closing, suppress

from tests.operations.areas import LARGE
from tests.operations.history import Finding
from tests.operations.reading import UNTRACKED
from tests.operations.sites import PATIENCE_S, Refused, Unavailable
from tests.support.waiting import until

HAS_ENDED = r"no `comity import --follow` is running"
LACKS_DEFINITION = r"(?s)rejected: definition .*the standby accepts writes"
"""A forced promotion can find the follower unable to mirror a recent change. The data is still checked."""


class Standby:
    """A second cluster, its follower, and a client that reads there."""

    def __init__(self, world, is_from_backup: bool) -> None:
        self._world, self.site, self._closed = world, world.new_site("standby"), threading.Event()
        self.site.start()
        source = [*world.archive, "--primary"] * is_from_backup + [world.primary.url]
        words = "import", *source, "--url", self.site.url, "--follow", "--standby"
        words += ("--unencrypted",) * world.is_encrypted
        world.note(str(words))
        self.follower = world.service("follower", words, ends=True)
        threading.Thread(target=self._read, name="reader", daemon=True).start()

    def as_of_s(self) -> float:
        (info,) = self.site.send(0, [("INFO", "comity")])
        return int(found[1]) / 1000 if (found := re.search(rb"standby_as_of_ms:(\d+)", info)) else 0

    def catch_up(self) -> None:
        now_s = time.time()
        what = "the standby catches up"
        until(what, lambda: self.as_of_s() > now_s, PATIENCE_S, retry_on=Unavailable, pause_s=0.25)

    def _read(self) -> None:
        """Check that an unchanged large value is always whole."""
        while not self._closed.wait(0.3):
            with suppress(Unavailable):
                for area in self._world.areas:
                    if (entry := area.state.get(LARGE)) and (since_s := self.as_of_s()):
                        self._watch(area, entry, since_s)

    def _watch(self, area, entry, since_s: float) -> None:
        for _ in range(50):
            (length,) = self.site.send(area.database, [("LLEN", LARGE)])
            if length != entry.view[2][0]:
                versions = area.during(since_s, time.time())
                if all(LARGE in each.state and LARGE not in each.loose for each in versions):
                    self._world.report(f"the standby has {length} elements of a whole list in {area.name}")
                return
            time.sleep(0.02)

    def is_promoted(self) -> bool:
        self.site.nodes[0].await_service()
        with suppress(Unavailable):
            return self.site.send(0, [("SET", f"{UNTRACKED}promoted", 1)]) == [b"OK"]
        return False

    def close(self) -> None:
        self._world.standby = None
        self._closed.set()
        self.follower.stop()
        self.site.close()


def follow(world, random):
    if not world.standby:
        yield ("standby",)
        world.standby = Standby(world, is_from_backup=random.random() < 0.5)
        world.standby.catch_up()


def _finish(world, random, standby: Standby, *words) -> dict | None:
    """Promote the standby. Return the command's result, or None if an interrupted attempt has done it."""
    for _ in range(10):
        try:
            result = world.tool(
                random,
                *words,
                "--url",
                standby.site.url,
                "--json",
                steps=3,
                refusals=f"{LACKS_DEFINITION}|{HAS_ENDED}",
            )
        except Refused:
            if standby.is_promoted():
                return None
            time.sleep(1)  # The follower is restarting.
        else:
            until("the promoted cluster accepts writes", standby.is_promoted, pause_s=0.2)
            return json.loads(result.output)
    raise Finding("the standby has no follower, and is not promoted")


def cut_over(world, random):
    if not (standby := world.standby):
        return
    yield ("standby",)
    began_s = time.time()
    with closing(standby):
        try:
            _finish(world, random, standby, "cutover")
            for area in world.areas:  # The block must stop these writes.
                area.hurry()
            time.sleep(0.1)
            ended_s = time.time()
        finally:
            world.tool(random, "cutover", "--lift", world.primary.url)
        world.check_copy(standby.site, ended_s, ended_s)
        world.check_definitions(standby.site, began_s, ended_s)


def promote(world, random):
    if not (standby := world.standby):
        return
    yield ("standby",)
    is_forced = random.random() < 0.4
    with closing(standby):
        since_s = until("the standby reports its time", standby.as_of_s, retry_on=Unavailable, pause_s=0.2)
        if is_forced:
            standby.follower.stop()
        if random.random() < 0.2 and not world.primary.avoided:
            world.note("all nodes of the primary are killed")
            for node in world.primary.founders:
                node.service.restart()
        try:  # The primary stays, and may be in no state to be drained.
            result = _finish(world, random, standby, "promote", "--allow-loss", *["--force"] * is_forced)
        finally:
            world.tool(random, "cutover", "--lift", world.primary.url)
        if result:
            since_s = max(since_s, result["as_of_ms"] / 1000)
        world.check_copy(standby.site, since_s, time.time(), is_atomic=not is_forced)
        world.check_definitions(standby.site, since_s, time.time(), kind="library" if is_forced else "")
