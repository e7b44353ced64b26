"""Which calls to PostgreSQL wait for a commit that has made its checks and writes, but has not ended."""

import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import psycopg
import pytest
from tests.support.waiting import until

from comity.node.groups.external.layout import ALL_VALUES, node_place, nodes_of
from comity.protocols.engine.contract import ABSENT, ANY, Commit, EngineError, Fenced, Row, Space, Unavailable
from comity.protocols.engine.receipts import GUARD, Receipts
from comity.server.external import postgresql as driver
from comity.store.values.rows import ROW_BITS

GATE = """CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER gate AFTER INSERT ON comity_rows INITIALLY DEFERRED
        FOR EACH ROW WHEN (NEW.place = 'gate') EXECUTE FUNCTION gate()"""
NODE = node_place(7 << ROW_BITS | 3)
MANY = [b"k%d" % number for number in range(3000)]


def commit(writes=(), absent=(), complete=(), cleared=(), deletes=()):
    rows = [*(Row(place, b"", ANY) for place in writes), *(Row(place, None, ANY) for place in deletes)]
    return Commit(dict.fromkeys(absent, ABSENT), complete, cleared, rows)


class Race:
    """Starts calls on one space, each once those before it wait or have ended."""

    def __init__(self, engine, observer, pool):
        self.engine, self.observer, self.pool = engine, observer, pool
        self.space = Space(secrets.token_hex(10), 9)
        engine.fence(self.space)
        engine.commit(self.space, commit([b"first"]))

    def count_locks(self, condition):
        return self.observer.execute(f"SELECT count(*) FROM pg_locks WHERE {condition}").fetchone()[0]

    def start(self, call, *arguments):
        before, future = self.count_locks("NOT granted"), self.pool.submit(call, *arguments)
        until("it waits or ends", lambda: future.done() or self.count_locks("NOT granted") > before)
        return future

    def commit(self, changes):
        return self.start(self.engine.commit, self.space, changes)

    @contextmanager
    def holding(self, changes):
        with self.observer.transaction():
            self.observer.execute("SELECT pg_advisory_xact_lock(1)")
            held = self.commit(changes._replace(rows=[*changes.rows, Row(b"gate", b"", ANY)]))
            assert not held.done()
            yield held


@pytest.fixture(scope="module")
def gate(postgresql):
    with closing(driver.PostgreSQL(postgresql.url)) as connected:
        connected.fence(Space("tables", 1))
    postgresql.sql(GATE)


@pytest.fixture(params=["functions", "inline"])
def engine(request, postgresql, gate, monkeypatch):
    with closing(driver.PostgreSQL(postgresql.url)) as connected:
        if request.param == "inline":
            monkeypatch.setattr(connected._routines, "_find_calls", lambda creates: {})
        yield connected


@pytest.fixture
def race(postgresql, engine, monkeypatch):
    monkeypatch.setattr(driver, "PATIENCE_S", 60)
    with ThreadPoolExecutor(4) as pool, psycopg.connect(postgresql.url, autocommit=True) as observer:
        yield Race(engine, observer, pool)


CONFLICTS = {
    "write skew": (commit([b"k1"], [b"k2"]), commit([b"k2"], [b"k1"]), [b"k1"]),
    "check of a written row": (commit([b"k1"]), commit([b"k2"], [b"k1"]), [b"k1"]),
    "write of a checked row": (commit(absent=[b"k1"]), commit([b"k1"]), []),
    "deletion of a new row": (commit([b"k1"]), commit(deletes=[b"k1"]), []),
    "listing after a write": (commit([b"k1"]), commit([b"x"], complete=[ALL_VALUES]), [b"k"]),
    "write after a listing": (commit(complete=[ALL_VALUES]), commit([b"k1"]), []),
    "cleared range": (commit([b"k1"]), commit(cleared=[ALL_VALUES]), []),
    "cleared collection": (commit([NODE]), commit(cleared=[nodes_of(7)]), []),
    "large commit first": (commit(MANY), commit([b"x"], [b"k1"]), [b"k1"]),
    "large commit second": (commit([b"k1"]), commit([b"x"], MANY), [b"k1"]),
}


@pytest.mark.parametrize(("first", "second", "stale"), CONFLICTS.values(), ids=CONFLICTS)
def test_conflicting_commit_waits_and_sees_the_first(race, first, second, stale):
    with race.holding(first) as held:
        assert not (later := race.commit(second)).done()
    assert (held.result(), later.result()) == ([], stale)


def test_other_keys_shared_checks_and_reads_do_not_wait(race):
    with race.holding(commit([b"k1"], [GUARD], cleared=[nodes_of(6)])):
        assert race.commit(commit([b"k2", NODE], [GUARD])).result(0) == []
        assert race.commit(commit(absent=[b"k1"])).result(0) == []
        assert race.start(race.engine.snapshot, race.space, [b"k1"], []).result(0) == []


def test_same_space_in_another_schema_does_not_wait(postgresql, race):
    postgresql.sql("CREATE SCHEMA IF NOT EXISTS other AUTHORIZATION comity")
    url = f"{postgresql.url}?options=--search_path%3Dother"
    with closing(driver.PostgreSQL(url)) as other, race.holding(commit([b"k1"])):
        race.start(other.fence, race.space).result(0)
        for _ in range(2):
            assert race.start(other.commit, race.space, commit([b"k1"])).result(0) == []


def test_commit_in_progress_is_never_settled_as_failed(race):
    race.commit(commit([GUARD])).result()
    receipt = Receipts().issue(race.engine.read(race.space, [GUARD])[0], b"token", 1)
    with race.holding(receipt.added_to(commit([b"k1"]))):
        settling = race.start(receipt.settle, race.engine, race.space)
    assert isinstance(settling.exception(), Unavailable)
    assert receipt.settle(race.engine, race.space) is True


@pytest.mark.parametrize("method", ["fence", "retire"])
def test_fence_waits_for_earlier_commits_and_is_not_overtaken(race, method):
    with race.holding(commit([b"k1"])) as held:
        assert not race.start(getattr(race.engine, method), race.space._replace(epoch=10)).done()
        later = race.commit(commit([b"k2"]))
    assert held.result() == []
    assert isinstance(later.exception(), Fenced)


def test_page_of_a_flush_waits_for_a_commit_and_deletes_its_row(race):
    place = b"k" + bytes(9)
    with race.holding(commit([place])):
        page = race.start(race.engine.delete_values, race.space, place[:9], 10, Row(b"p", None, ABSENT))
        assert not page.done()
    assert page.result() == (ALL_VALUES.end, False)
    assert race.engine.read(race.space, [place])[0].value is None


def test_flush_is_not_overtaken(race):
    with race.holding(commit([b"x"])):
        flush = race.commit(commit(deletes=[b"k1"], complete=[ALL_VALUES]))
        assert not (later := race.commit(commit([b"k2"]))).done()
    assert flush.result() == later.result() == []


@pytest.mark.parametrize(
    "statement",
    [
        "SELECT FROM comity_spaces WHERE space = '{}' FOR UPDATE",
        "UPDATE comity_spaces SET fence = fence WHERE space = '{}'",
    ],
    ids=["commit", "fence"],
)
def test_writer_that_locks_only_the_row_waits(postgresql, race, statement):
    with race.holding(commit([b"k1"])):
        assert not race.start(postgresql.sql, statement.format(race.space.name)).done()


def test_read_that_has_waited_for_a_rewrite_of_the_table_finds_its_rows(postgresql, race):
    engine, space = race.engine, race.space
    rows = engine.read(space, [b"first"])
    with psycopg.connect(postgresql.url) as operator:
        operator.execute("ALTER TABLE comity_rows ALTER version TYPE bigint USING version + 0")
        reads = [
            race.start(engine.read, space, [b"first"]),
            race.start(engine.scan, space, b"f", b"g", 9),
            race.start(engine.snapshot, space, [b"first"], []),
        ]
    assert [each.result() for each in reads] == [rows] * 3


def test_role_that_cannot_see_the_locks_can_commit(postgresql, race):
    postgresql.sql("REVOKE SELECT ON pg_locks FROM PUBLIC")
    try:
        assert race.engine.commit(race.space, commit([b"k1"])) == []
    finally:
        postgresql.sql("GRANT SELECT ON pg_locks TO PUBLIC")


@pytest.mark.parametrize("keys", [56, 57, len(MANY)])
def test_commit_keeps_to_its_share_of_the_lock_table(race, keys):
    with race.holding(commit(MANY[: keys - 1])):
        assert race.count_locks("NOT fastpath AND pid IN (SELECT pid FROM pg_locks WHERE NOT granted)") <= 64
        assert race.commit(commit([b"x"])).done() == (keys == 56)


def test_only_overlapping_commits_create_multixacts(postgresql, race):
    def multixacts():
        return postgresql.sql("SELECT mxid_age('1')")[0][0]

    before = multixacts()
    with race.holding(commit([b"k1"])):
        queued = [race.commit(commit([b"k1"])) for _ in range(2)]
        for _ in range(3):
            race.commit(commit([b"k2"])).result()
    assert [each.result() for each in queued] == [[], []]
    assert multixacts() - before == 3


def test_commits_do_not_pile_up_beside_one_that_hangs(postgresql, race, monkeypatch):
    """Without a standby, each of them would keep a session of the server."""
    monkeypatch.setattr(driver, "PATIENCE_S", 2)
    with closing(driver.PostgreSQL(postgresql.url)) as restarted, race.holding(commit([b"k1"])) as held:
        assert type(held.exception()) is EngineError
        monkeypatch.setattr(driver, "PATIENCE_S", 60)
        later = [race.start(restarted.commit, race.space, commit([b"k2"]))]
        assert not later[0].done()
        later.append(race.commit(commit([b"k3"])))
        assert race.count_locks("NOT granted AND mode = 'ExclusiveLock'") == 2
    assert [each.result() for each in later] == [[], []]
