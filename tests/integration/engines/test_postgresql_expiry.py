"""The PostgreSQL driver builds indexes of the keys with TTLs in the background, and scans them."""

import secrets
import threading
from contextlib import ExitStack, closing
from itertools import product

import msgspec
import psycopg
import pytest
from tests.support.waiting import until

from comity.node.groups.external.indexed_expiry import find_expired_keys
from comity.protocols.engine.contract import ANY, Range, Rejected, Row, Space, place_of
from comity.server.external import _postgresql_expiry
from comity.server.external._postgresql_expiry import INDEXES
from comity.server.external.postgresql import PostgreSQL
from comity.store.leaderless.registers import KINDS_WITH_FIELD_TTLS, encode_register, may_have_field_ttls

SPACE, EVERYTHING = Space("space", 1), Range(b"", b"\xff")
BUILDS = "SELECT pid FROM pg_stat_progress_create_index WHERE phase LIKE 'waiting for writers%'"


@pytest.fixture
def connect(postgresql, monkeypatch):
    """Returns a new driver. Each test has new tables."""
    monkeypatch.setattr(_postgresql_expiry, "MAX_STAGGER_MS", 1)
    monkeypatch.setattr(_postgresql_expiry, "FIRST_RETRY_S", 0.1)
    postgresql.sql("DROP TABLE IF EXISTS comity_rows, comity_spaces")
    with ExitStack() as stack:

        def connect(url=postgresql.url):
            return stack.enter_context(closing(PostgreSQL(url)))

        connect().fence(SPACE)
        yield connect
        until("the builds end", lambda: not is_building())


def is_building():
    return any(each.name == "comity-expiry-index" for each in threading.enumerate())


def string(key, expires_ms):
    return Row(place_of(key), encode_register(b"value", 1, expires_ms), ANY)


def indexed(engine, tag):
    """Wait for an index, and return its row keys."""

    def scan():
        entries = engine._scan_index(SPACE, tag, EVERYTHING, 1000)
        return entries is not None and [[place for _, place in entries]]

    return until(f"the index {tag} is built", scan, retry_on=Rejected)[0]


def validity(postgresql):
    found = "pg_index WHERE indrelid = 'comity_rows'::regclass AND NOT indisprimary"
    return [each for (each,) in postgresql.sql(f"SELECT indisvalid FROM {found}")]


@pytest.mark.parametrize("is_pooled", [False, True])
def test_pages_have_exactly_the_expired_keys_even_if_all_expire_together(connect, pooled_url, is_pooled):
    engine, other = connect(pooled_url) if is_pooled else connect(), Space("other", 1)
    due = [string(b"due%d" % number, 5000) for number in range(450)]
    node = Row(b"r1", due[0].value, ANY)
    engine.write(SPACE, [*due, node, string(b"lasting", 0), string(b"later", 5001)])
    engine.fence(other)
    engine.write(other, [string(b"foreign", 1)])
    indexed(engine, "expiry")
    pages = [find_expired_keys(engine, SPACE, b"", 5000)]
    while pages[-1].next_position:
        pages.append(find_expired_keys(engine, SPACE, pages[-1].next_position, 5000))
    assert [place for page in pages for place in page.expired] == sorted(row.place for row in due)


def test_index_of_field_ttls_agrees_with_the_node_and_accepts_any_row(connect):
    engine, numbers = connect(), (0, 0x7F, 0x91, 0x9192, 1 << 16, 1 << 32)
    kinds = [b"\0", b"\1", b"\3", *sorted(KINDS_WITH_FIELD_TTLS)]
    values = [
        kind + bytes(16) + msgspec.msgpack.encode([first, second, [[]] * trees, None, 0])
        for kind, first, second, trees in product(kinds, numbers, numbers, (1, 2))
    ]
    rows = [Row(place_of(b"%d" % at), value, ANY) for at, value in enumerate(values)]
    indexed(engine, "fields")
    engine.write(SPACE, rows + [Row(place_of(b"cut%d" % at), values[-1][:at], ANY) for at in range(30)])
    assert indexed(engine, "fields") == sorted(row.place for row in rows if may_have_field_ttls(row.value))


@pytest.mark.parametrize("tag", INDEXES)
def test_scan_reads_no_lasting_keys_with_or_without_its_index(connect, postgresql, tag):
    engine = connect()
    engine.write(SPACE, [string(b"%d" % number, 0) for number in range(500)])
    given = {"name": SPACE.name, "most": 200, **EVERYTHING._asdict()}
    for _ in range(2):
        plan = engine._run([f"EXPLAIN (ANALYZE, COSTS OFF) {INDEXES[tag].scan}"], given, writes=False)
        (step,) = [line for (line,) in plan if " on comity_rows" in line]
        assert (f"using comity_{tag}_" if validity(postgresql) else "never executed") in step
        assert indexed(engine, tag) == []


def test_interrupted_build_blocks_no_write_and_is_repeated_by_one_process(connect, postgresql):
    first, second, row = connect(), connect(), string(b"key", 9)
    with psycopg.connect(postgresql.url) as slow_writer:
        slow_writer.execute("LOCK comity_rows IN ROW EXCLUSIVE MODE")
        assert first._scan_index(SPACE, "expiry", EVERYTHING, 1) is None
        ((pid,),) = until("the build waits", lambda: postgresql.sql(BUILDS))
        assert second.write(SPACE, [row]) == [True]
        assert second._scan_index(SPACE, "expiry", EVERYTHING, 1) is None
        postgresql.sql(f"SELECT pg_terminate_backend({pid})")
        until("no process builds", lambda: not is_building())
        assert validity(postgresql) == [False]
    assert indexed(first, "expiry") == indexed(second, "expiry") == [row.place]
    indexed(first, "fields")
    assert validity(postgresql) == [True, True]


def test_build_outlasts_the_roles_statement_timeout(connect, postgresql):
    engine = connect(f"{postgresql.url}?options=--statement_timeout%3D200")
    has_outlasted = f"""SELECT 1 FROM pg_stat_activity
        WHERE pid IN ({BUILDS}) AND query_start < now() - interval '0.3 s'"""
    with psycopg.connect(postgresql.url) as slow_writer:
        slow_writer.execute("LOCK comity_rows IN ROW EXCLUSIVE MODE")
        engine._scan_index(SPACE, "expiry", EVERYTHING, 1)
        until("the build outlasts the timeout", lambda: postgresql.sql(has_outlasted))


@pytest.mark.parametrize("copied", ["INCLUDING ALL", "EXCLUDING ALL, PRIMARY KEY (space, place)"])
def test_replaced_table_has_each_index_once(connect, postgresql, copied):
    engine, row, former = connect(), string(b"key", 9), f"former_{secrets.token_hex(4)}"
    indexed(engine, "fields")
    with psycopg.connect(postgresql.url) as owner:
        owner.execute(f"ALTER TABLE comity_rows RENAME TO {former}")
        owner.execute(f"CREATE TABLE comity_rows (LIKE {former} {copied})")
    engine.write(SPACE, [row])
    assert (indexed(engine, "expiry"), indexed(engine, "fields")) == ([row.place], [])
    assert validity(postgresql) == [True, True]


def test_role_that_does_not_own_the_table_uses_only_existing_indexes(connect, postgresql):
    engine, row = connect(), string(b"key", 9)
    postgresql.sql("CREATE ROLE keeper; ALTER TABLE comity_rows OWNER TO keeper")
    postgresql.sql("GRANT ALL ON comity_rows TO comity")
    engine.write(SPACE, [row])
    with pytest.raises(Rejected, match="must own comity_rows"):
        engine._scan_index(SPACE, "expiry", EVERYTHING, 1)
    postgresql.sql("GRANT keeper TO comity")
    indexed(engine, "fields")
    postgresql.sql("REVOKE keeper FROM comity")
    assert indexed(engine, "expiry") == [row.place]
