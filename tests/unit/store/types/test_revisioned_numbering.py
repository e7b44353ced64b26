"""Jumps are short wherever no client can have seen a long revision. Only a renumbering goes back."""

import random

import msgspec
import pytest
from tests.support.replies import parse_replies
from tests.support.state_machines import SMALL, Log, Replica

from comity.formats.etcd_stores import FIRST_LONG
from comity.formats.versions import WITH_GUARDED_STORES
from comity.store.types.revisioned import renumbering, transfer

NOW_MS = 1_800_000_000_000
OLD, NEW = WITH_GUARDED_STORES - 1, WITH_GUARDED_STORES
ROW = (b"a", b"v", 2, 2, 1, 0)


class Site:
    """A cluster. Calling it runs a REV command on the map `m`, a millisecond after the last one."""

    def __init__(self, format_=NEW, now_ms=NOW_MS):
        self.log = Log()
        self.log.format, self.log.now_ms = format_, now_ms
        self.replica = Replica(self.log, limits=SMALL)

    def run(self, *words):
        self.log.now_ms += 1
        words = [each if isinstance(each, bytes) else str(each).encode() for each in words]
        return parse_replies(self.replica.run(words)[0], error=str)[0]

    def __call__(self, text, *more):
        name, *rest = text.split()
        return self.run(f"REV.{name}", "m", *rest, *more)

    @property
    def value(self):
        return self.replica.machine.context.cell(b"m")[0]

    @property
    def revision(self):
        return self("INFO")[0]

    def rows(self):
        return self("RANGE", "", "PREFIX")[4]

    def copy(self):
        """Return the commands of each way to put the present map at the key `m`."""
        dump, draft = self.run("DUMP", "m"), transfer.rebuild(b"draft", self.value)
        return {
            "LOAD": list(transfer.rebuild(b"m", self.value)),
            "RESTORE": [("RESTORE", "m", 0, dump, "REPLACE")],
            "RENAME": [*draft, ("RENAME", "draft", "m")],
        }

    def apply(self, commands):
        for command in commands:
            assert self.run(*command) in ("OK", b"OK"), command

    def import_etcd(self, revision):
        self("OPEN cluster 0")
        evidence = transfer.RUNNING_SOURCE if self.log.format >= NEW else ()
        self.apply([*transfer.load_commands(b"d", revision, [ROW], [], evidence), ("RENAME", "d", "m")])

    def renumber(self):
        while self("JUMP RENUMBER")[1]:
            assert self("PUT a v").startswith("REVLOADING")


def store(format_=NEW, opening="NEW"):
    site = Site(format_)
    site(f"OPEN cluster 0 {opening}")
    site("PUT a v")
    return site


WAYS = pytest.mark.parametrize("way", ["LOAD", "RESTORE", "RENAME"])


@WAYS
@pytest.mark.parametrize("opening", ["NEW", "SHORT"])
def test_store_of_this_release_stays_short_through_an_undo_and_a_promotion(way, opening):
    site = store(opening=opening)
    copy, seen = site.copy()[way], site("PUT a later")[0]
    for target in (site, Site(now_ms=site.log.now_ms)):
        target.apply(copy)
        assert seen + 1 < target.revision < target("OPEN other 0")[0] < target("JUMP")[0] < FIRST_LONG


@WAYS
@pytest.mark.parametrize("is_occupied", [False, True])
def test_small_copy_from_format_17_passes_the_long_revisions_that_its_original_got_later(way, is_occupied):
    site = store(OLD)
    copy, seen = site.copy()[way], site("JUMP")[0]
    target = store() if is_occupied else Site()
    target.log.now_ms = site.log.now_ms
    target.apply(copy)
    assert target.revision > seen > FIRST_LONG


@pytest.mark.parametrize("text", ["OPEN restored 0", "OPEN restored 0 SHORT", "JUMP"])
def test_small_store_of_format_17_jumps_long_unless_its_own_cluster_has_opened_it(text):
    restored, upgraded = store(OLD), store(OLD)
    restored.log.format = upgraded.log.format = NEW
    restored("TICK STORE")
    assert upgraded("OPEN cluster 2") == [2, 0, 0]
    assert upgraded(text)[0] < FIRST_LONG < restored(text)[0]


@pytest.mark.parametrize("text", ["OPEN cluster 0", "PUT a v", f"OPEN cluster {FIRST_LONG} SHORT"])
def test_new_map_that_may_follow_a_long_one_is_long(text):
    assert Site()(text)[0] >= 1000 * NOW_MS


@pytest.mark.parametrize(
    ("format_", "opening", "source_revision", "is_short"),
    [
        (NEW, "NEW", 10**9, True),
        (NEW, "SHORT", 10**9, True),
        (NEW, "", 10**9, False),
        (OLD, "NEW", 10**9, False),
        (NEW, "NEW", FIRST_LONG // 2, False),  # No later short jump would pass it.
        (NEW, "NEW", 1001 * NOW_MS, False),
    ],
)
def test_import_is_short_if_both_sides_are(format_, opening, source_revision, is_short):
    site = store(format_, opening)
    seen = site.revision
    site.import_etcd(source_revision)
    assert site.revision > max(seen, source_revision) + 1
    assert (site.revision < FIRST_LONG) == is_short


@WAYS
def test_long_revisions_are_remembered_through_unopened_copies(way):
    site = store(opening="")
    seen = site.revision
    for source in (store(OLD), store(), store()):
        site.apply(source.copy()[way])
        assert site.revision > seen


@WAYS
@pytest.mark.parametrize("change", ["upgrade", "renumbering"])
def test_standby_follows_its_source_to_short_revisions(way, change):
    primary, standby = store(OLD, "NEW" if change == "upgrade" else ""), Site(OLD)
    standby.apply(primary.copy()[way])
    assert standby.revision > FIRST_LONG
    primary.log.format = standby.log.format = NEW
    primary("OPEN cluster 0") if change == "upgrade" else primary.renumber()
    standby.log.now_ms = primary.log.now_ms
    standby.apply(primary.copy()[way])
    assert primary.revision < standby("OPEN promoted 0")[0] < FIRST_LONG


@pytest.mark.parametrize("seed", range(30))
def test_no_restore_import_or_promotion_takes_a_store_back(seed):
    """The map moves between clusters, which are upgraded on the way. Copies of any age replace it."""
    rng = random.Random(seed)
    site = store(rng.choice([OLD, NEW]), rng.choice(["NEW", "NEW", ""]))
    was_always_short, seen, copies = site.log.format == NEW and site.revision == 2, site.revision, []
    for number in range(25):
        step = rng.choice(["copy", "copy", "undo", "move", "import", "jump", "upgrade", "write"])
        is_known_short = site("INFO")[10:] == [1]
        if step == "copy" or not copies:
            copies.append((rng.choice([*site.copy().values()]), is_known_short))
        elif step in ("undo", "move"):
            commands, is_marked = rng.choice(copies)
            # In a new cluster, only a running front knows that a short store has been made long since.
            known = seen if step == "move" and is_marked and not is_known_short else 0
            site = Site(site.log.format, site.log.now_ms) if step == "move" else site
            site.apply(commands)
            site(f"OPEN cluster{number} {known}")
        elif step == "import":
            site.import_etcd(rng.randrange(2, 10**9))
        elif step == "jump":
            site("JUMP")
        elif step == "upgrade":
            site.log.format = NEW
            site("OPEN", site("INFO")[7], 0)
        assert site.revision >= seen
        assert site.revision == seen or site("EVENTS", seen + 1).startswith("REVCOMPACTED")
        seen = site("PUT a v")[0]
        assert seen < FIRST_LONG or not was_always_short
        assert site.log.format == NEW or len(msgspec.msgpack.decode(site.value.metadata)) == 10


def _ranks(rows):
    order = sorted({revision for row in rows for revision in row[2:4]})
    return [[*row[:2], order.index(row[2]), order.index(row[3]), *row[4:]] for row in rows]


@pytest.mark.parametrize("seed", range(5))
def test_renumbering_keeps_names_leases_and_the_order_of_their_revisions(monkeypatch, seed):
    monkeypatch.setattr(renumbering, "STEP_NAMES", 3)
    rng, site = random.Random(seed), store()
    site("GRANT 60 ID 7")
    site("TICK STORE")
    for step in range(60):
        first, second = rng.sample("abcdefghijklmnop", 2)
        writes = [f"PUT {first} {step} LEASE 7", f"TXN THEN PUT {first} 1 PUT {second} 2", f"DELETE {first}"]
        site("JUMP LONG" if step % 20 == 10 else rng.choice(writes))
    rows, leased, seen = site.rows(), site("LEASE 7 NAMES")[4], site.revision
    assert site("JUMP RENUMBER")[1]
    for text in ("JUMP", "INFO", "OPEN cluster 0", "LOAD END 1 -1"):
        assert isinstance(site(text), str)
    site.renumber()
    assert (_ranks(site.rows()), site("LEASE 7 NAMES")[4]) == (_ranks(rows), leased)
    assert max(row[3] for row in site.rows()) < (revision := site.revision) < FIRST_LONG
    assert [len(tree) for tree in site.value.trees[:3]] == [len(rows), len(rows), 0]
    assert site("JUMP RENUMBER") == [revision, 0]
    assert site(f"OPEN cluster {seen}") == [revision, revision, 0]
    for text in (f"EVENTS {seen + 1} BLOCK 0", f"RANGE a REV {seen}", f"COMPACT {seen}", "EVENTS 3"):
        assert site(text).split()[:2] == ["REVCOMPACTED", str(revision)]
    assert site("PUT z v") == [revision + 1]
    assert site("OPEN restored", seen)[0] < FIRST_LONG


def test_renumbered_store_jumps_long_for_a_front_that_has_seen_a_later_long_revision():
    site = store(opening="")
    site.renumber()
    seen = 1000 * (site.log.now_ms + 5000)
    assert site("OPEN cluster", seen)[0] > seen
    assert site("EVENTS", site.revision + 1)[3] == []
