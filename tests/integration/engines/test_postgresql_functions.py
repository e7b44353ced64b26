"""The PostgreSQL driver uses stored functions where it can trust them, and works without them."""

import re
import secrets
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import permutations
from pathlib import Path
from urllib.parse import quote

import psycopg
import pytest
from tests.support.pgbouncer import pgbouncer
from tests.support.waiting import until

from comity.chaos.targets.postgresql import find_bin_directory
from comity.protocols.engine.contract import ABSENT, ANY, Commit, Fenced, Range, Row, Space
from comity.server.external import _postgresql_functions
from comity.server.external._postgresql_connection import Connection
from comity.server.external.postgresql import ROUTINES, PostgreSQL

SPACE, ALL = Space("space", 9), Range(b"k", b"l")
EVERY_ROUTINE = {each.name for each in ROUTINES}
CALL = re.compile(r"FROM .*\.comity_(\w+)_[0-9a-f]{16}\(")
OWNERS = "proowner::regrole::text"
REFERENCE = Path(__file__).parents[3] / "docs/reference/external-backends.md"


def psql(url, script):
    command = [find_bin_directory() / "psql", "-vON_ERROR_STOP=1", url]
    subprocess.run(command, input=script, check=True, capture_output=True)


class Schema:
    """A schema of its own, with the tables."""

    def __init__(self, server, stack, sent, name):
        self.server, self.stack, self.sent, self.name = server, stack, sent, name
        server.sql(f"CREATE SCHEMA {name} AUTHORIZATION comity")
        self.connect().fence(SPACE)

    def connect(self, role="comity"):
        url = self.server.url.replace("comity@", f"{role}@")
        return self.stack.enter_context(
            closing(PostgreSQL(f"{url}?options={quote(f'--search_path={self.name}', safe='')}"))
        )

    def functions(self, column="oid::regprocedure::text"):
        found = f"pg_proc WHERE pronamespace = {self.oid} ORDER BY proname"
        return [each for (each,) in self.server.sql(f"SELECT {column} FROM {found}")]

    @property
    def oid(self):
        return f"$name${self.name}$name$::regnamespace"

    def stored_routines_used_by(self, engine):
        """Check the result of each routine, and return those whose last call went to a function."""
        value = secrets.token_bytes(8)
        self.sent.clear()
        row = Row(b"k1", value, engine.commit(SPACE, Commit({}, [], [], [Row(b"k1", value, ANY)])).version)
        assert engine.commit(SPACE, Commit({b"k1": ABSENT}, [], [ALL], [])) == [b"k1"]
        assert engine.read(SPACE, [b"k1"]) == engine.scan(SPACE, *ALL, 9) == [row]
        assert engine.snapshot(SPACE, [], [ALL]) == [row]
        headers = [row._replace(value=value[:2])]
        assert engine.read_headers(SPACE, [b"k1"], 2) == engine.scan_headers(SPACE, ALL, 9, 2, []) == headers
        return {found[1] for each in self.sent if (found := CALL.search(each))}


@pytest.fixture(scope="module")
def roles(postgresql):
    postgresql.sql("CREATE ROLE stranger LOGIN; CREATE ROLE keeper; CREATE ROLE admin LOGIN SUPERUSER")
    postgresql.sql("CREATE ROLE january LOGIN IN ROLE comity; CREATE ROLE february LOGIN IN ROLE comity")
    with (postgresql.primary.data / "pg_hba.conf").open("a") as file:
        file.write("host all stranger,admin,january,february samenet trust\n")
    postgresql.sql("SELECT pg_reload_conf()")


@pytest.fixture
def make_schema(postgresql, roles, monkeypatch):
    sent, transact = [], Connection.transact

    def recorded(self, statements, *arguments, **options):
        rows = transact(self, statements, *arguments, **options)
        sent.extend(statements)
        return rows

    monkeypatch.setattr(Connection, "transact", recorded)
    with ExitStack() as stack:
        yield lambda name="": Schema(postgresql, stack, sent, name or f"s{secrets.token_hex(8)}")


@pytest.fixture
def schema(make_schema):
    """A schema with the functions."""
    made = make_schema()
    assert made.stored_routines_used_by(made.connect()) == EVERY_ROUTINE
    return made


def test_functions_have_the_callers_rights_and_a_fixed_search_path(schema):
    safe = "NOT prosecdef AND 'search_path=pg_catalog, pg_temp' = ANY (proconfig)"
    assert schema.functions(safe) == [True] * len(ROUTINES)


def test_only_writes_create_functions_and_none_is_replaced(make_schema):
    schema = make_schema()
    engines = [schema.connect() for _ in range(4)]
    assert engines[0].snapshot(SPACE, [b"k1"], []) == schema.functions() == []
    with ThreadPoolExecutor(len(engines)) as pool:
        assert all(pool.map(lambda each: each.write(SPACE, [Row(b"k1", b"", ANY)])[0], engines))
    before = schema.functions("xmin::text")
    assert schema.stored_routines_used_by(schema.connect()) == EVERY_ROUTINE
    assert schema.functions("xmin::text") == before


def test_role_that_may_not_create_functions_does_not_try(postgresql, make_schema):
    schema = make_schema()
    postgresql.sql(f"REVOKE CREATE ON SCHEMA {schema.name} FROM comity")
    assert schema.stored_routines_used_by(schema.connect()) == set()
    assert "permission denied" not in postgresql.primary.log.read_text()


def test_functions_that_are_dropped_while_in_use_return(postgresql, schema, monkeypatch):
    monkeypatch.setattr(_postgresql_functions, "LOOKUP_INTERVAL_S", 3600)
    engine = schema.connect()
    assert schema.stored_routines_used_by(engine) == EVERY_ROUTINE
    drop = re.search(r"SELECT format\('DROP FUNCTION.*?\\gexec", REFERENCE.read_text(), re.DOTALL)[0]
    psql(postgresql.url, drop.replace("'comity'", f"'{schema.name}'").encode())
    assert schema.functions() == []
    assert schema.stored_routines_used_by(engine) == set()
    engine._routines._next_creation_s -= 3600
    assert schema.stored_routines_used_by(engine) == EVERY_ROUTINE


def test_function_that_another_role_has_made_again_is_never_called(postgresql, schema):
    postgresql.sql(f"ALTER SCHEMA {schema.name} OWNER TO keeper")
    postgresql.sql(f"GRANT ALL ON SCHEMA {schema.name} TO comity, stranger")
    engine = schema.connect()
    assert schema.stored_routines_used_by(engine) == EVERY_ROUTINE
    copies = ";".join(schema.functions("pg_get_functiondef(oid)"))
    postgresql.sql(f"DROP FUNCTION {', '.join(schema.functions())}; SET ROLE stranger; {copies}")
    assert schema.stored_routines_used_by(engine) == schema.stored_routines_used_by(schema.connect()) == set()
    assert set(schema.functions(OWNERS)) == {"stranger"}


@pytest.mark.parametrize(
    ("change", "is_used"),
    [
        ("ALTER FUNCTION {} OWNER TO stranger", False),
        ("ALTER FUNCTION {} OWNER TO postgres", True),
        ("ALTER FUNCTION {} SECURITY DEFINER", False),
        ("REVOKE ALL ON FUNCTION {} FROM PUBLIC, comity", False),
        ("UPDATE pg_proc SET prosrc = 'BEGIN END' WHERE oid = '{}'::regprocedure", False),
    ],
)
def test_changed_function_is_used_only_if_it_can_be_trusted(postgresql, schema, change, is_used):
    postgresql.sql(f"REVOKE CREATE ON SCHEMA {schema.name} FROM comity")  # It could replace the function.
    postgresql.sql(change.format(schema.functions()[0]))
    assert EVERY_ROUTINE - schema.stored_routines_used_by(schema.connect()) == (
        set() if is_used else {"commit"}
    )


def test_dump_that_another_role_has_restored_works(postgresql, schema):
    programs, url = find_bin_directory(), postgresql.url
    dump = subprocess.check_output([programs / "pg_dump", "--no-owner", "--no-acl", "-n", schema.name, url])
    engine = schema.connect()
    assert schema.stored_routines_used_by(engine) == EVERY_ROUTINE
    postgresql.sql(f"DROP SCHEMA {schema.name} CASCADE; GRANT CREATE ON DATABASE postgres TO stranger")
    psql(url.replace("comity@", "stranger@"), dump)
    for objects in ("SCHEMA", "ALL TABLES IN SCHEMA"):
        postgresql.sql(f"GRANT ALL ON {objects} {schema.name} TO comity")
    assert schema.stored_routines_used_by(engine) == set()  # It has not inspected these functions yet.
    engine._routines._next_creation_s -= 3600
    assert schema.stored_routines_used_by(engine) == EVERY_ROUTINE
    assert schema.stored_routines_used_by(schema.connect()) == EVERY_ROUTINE
    assert schema.stored_routines_used_by(schema.connect("stranger")) == EVERY_ROUTINE


def test_renamed_schema_gets_new_functions(postgresql, schema):
    postgresql.sql(f"ALTER SCHEMA {schema.name} RENAME TO renamed")
    schema.name = "renamed"
    assert schema.stored_routines_used_by(schema.connect()) == EVERY_ROUTINE


def test_trigger_that_needs_the_search_path_keeps_working(postgresql, schema):
    postgresql.sql(
        f"""SET search_path = {schema.name}; SET ROLE comity; CREATE TABLE audit ();
        CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO audit DEFAULT VALUES; RETURN NULL; END';
        CREATE TRIGGER audit AFTER INSERT ON comity_rows EXECUTE FUNCTION audit()"""
    )
    assert schema.stored_routines_used_by(schema.connect()) == set()
    assert postgresql.sql(f"SELECT count(*) FROM {schema.name}.audit") == [(1,)]


@pytest.mark.parametrize(("name", "used"), [('"My-app"', EVERY_ROUTINE), ('"it\'s$$%(name)s"', set())])
def test_any_schema_name_works(make_schema, name, used):
    schema = make_schema(name)
    assert schema.stored_routines_used_by(schema.connect()) == used


def each_table(statement, tables=("comity_spaces", "comity_rows")):
    return "".join(f"{statement.replace('{t}', table)};" for table in tables)


COPY = "CREATE TABLE {to}.{t} (LIKE {of}.{t} INCLUDING ALL); INSERT INTO {to}.{t} TABLE {of}.{t}"
TO_NEW, TO_OLD = (COPY.replace("{to}", to).replace("{of}", of) for to, of in permutations(["{new}", "{old}"]))
MOVE = "ALTER TABLE {old}.{t} SET SCHEMA {new}"
SWITCHES = {
    "copied": each_table(TO_NEW),
    "rows copied": each_table(TO_NEW, ["comity_rows"]),
    "spaces copied": each_table(TO_NEW, ["comity_spaces"]),
    "moved": each_table(MOVE),
    "moved, leaving a copy": each_table(f"{MOVE}; {TO_OLD}"),
    "renamed and replaced": each_table(
        f"{TO_NEW}; ALTER TABLE {{old}}.{{t}} RENAME TO former_{{t}};"
        "ALTER INDEX {old}.{t}_pkey RENAME TO former_{t}_pkey; ALTER TABLE {new}.{t} SET SCHEMA {old}"
    ),
    "dropped and made again": each_table(
        f"{TO_NEW}; DROP TABLE {{old}}.{{t}}; {TO_OLD}; DROP TABLE {{new}}.{{t}}"
    ),
    "schemas swapped": each_table(TO_NEW)
    + "ALTER SCHEMA {old} RENAME TO {old}_; ALTER SCHEMA {new} RENAME TO {old};"
    + "ALTER SCHEMA {old}_ RENAME TO {new}",
}
"""What an administrator may do under a process whose search_path is `new, old`."""


@pytest.mark.parametrize("is_waiting", [False, True], ids=["between calls", "during a call"])
@pytest.mark.parametrize("switch", SWITCHES)
def test_calls_use_the_tables_that_the_search_path_finds(postgresql, schema, switch, is_waiting):
    old, new = schema.name, f"{schema.name}_new"
    postgresql.sql(f"CREATE SCHEMA {new} AUTHORIZATION comity; GRANT CREATE ON DATABASE postgres TO comity")
    schema.name = f"{new},{old}"
    engine, row = schema.connect(), Row(b"z", b"after", ANY)
    assert schema.stored_routines_used_by(engine) == EVERY_ROUTINE
    with ThreadPoolExecutor(1) as pool, psycopg.connect(postgresql.url) as admin:
        admin.execute(f"SET search_path = {schema.name}; LOCK comity_spaces, comity_rows")
        if is_waiting:
            written = pool.submit(engine.write, SPACE, [row])
            until("the write to wait", lambda: postgresql.sql("SELECT 1 FROM pg_locks WHERE NOT granted"))
        admin.execute(SWITCHES[switch].format(old=old, new=new))
        admin.commit()
        assert (written.result() if is_waiting else engine.write(SPACE, [row])) == [True]
        assert admin.execute("SELECT value FROM comity_rows WHERE place = 'z'").fetchall() == [(b"after",)]
        admin.execute(f"UPDATE comity_spaces SET fence = {SPACE.epoch + 1}")
    with pytest.raises(Fenced):
        engine.read(SPACE, [b"z"])


def test_trigger_of_a_table_that_took_the_former_name_never_runs(postgresql, make_schema, schema):
    old, new = schema.name, make_schema().name
    postgresql.sql(f"DROP TABLE {new}.comity_spaces, {new}.comity_rows")
    schema.name = f"{new},{old}"
    engine = schema.connect()
    assert schema.stored_routines_used_by(engine) == EVERY_ROUTINE
    postgresql.sql(  # A sequence shows even a transaction that was rolled back.
        SWITCHES["moved, leaving a copy"].format(old=old, new=new)
        + f"""CREATE SEQUENCE {old}.runs;
        GRANT ALL ON {old}.runs, {old}.comity_rows, {old}.comity_spaces TO comity;
        CREATE FUNCTION {old}.count() RETURNS trigger LANGUAGE plpgsql
            AS $$BEGIN PERFORM nextval('{old}.runs'); RETURN NULL; END$$;
        CREATE TRIGGER count AFTER INSERT ON {old}.comity_rows EXECUTE FUNCTION {old}.count()"""
    )
    assert schema.stored_routines_used_by(engine) == set()
    assert postgresql.sql(f"SELECT is_called FROM {old}.runs") == [(False,)]


@pytest.mark.parametrize("first", ["read", "write"])
@pytest.mark.parametrize("is_pooled", [False, True], ids=["direct", "PgBouncer"])
def test_calls_follow_the_roles_new_search_path(postgresql, make_schema, schema, is_pooled, first):
    restored = make_schema()
    assert restored.connect().write(SPACE, [Row(b"z", b"restored", ANY)]) == [True]
    with ExitStack() as stack:
        stack.callback(postgresql.sql, "ALTER ROLE comity RESET search_path")
        postgresql.sql(f"ALTER ROLE comity SET search_path = {schema.name}")
        url = stack.enter_context(pgbouncer(postgresql)) if is_pooled else postgresql.url
        engine = stack.enter_context(closing(PostgreSQL(url)))
        assert schema.stored_routines_used_by(engine) == EVERY_ROUTINE
        postgresql.sql(f"ALTER ROLE comity SET search_path = {restored.name}")
        postgresql.sql(
            "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = 'comity'"
        )
        if first == "read":
            assert [row.value for row in engine.read(SPACE, [b"z"])] == [b"restored"]
        assert engine.write(SPACE, [Row(b"z", b"after", ANY)]) == [True]
        engine._routines._next_creation_s -= 3600
        assert schema.stored_routines_used_by(engine) == EVERY_ROUTINE
    values = "SELECT value FROM {}.comity_rows WHERE place = 'z'"
    assert [postgresql.sql(values.format(each.name)) for each in (schema, restored)] == [[], [(b"after",)]]


@pytest.mark.parametrize("login", ["january", "admin"])
def test_functions_belong_to_the_tables_owner_whichever_login_creates_them(make_schema, login):
    schema = make_schema()
    engine = schema.connect(login)
    engine.guard_fences()
    assert schema.functions(OWNERS) == ["comity"]
    assert schema.stored_routines_used_by(engine) == EVERY_ROUTINE
    assert schema.functions(OWNERS) == ["comity"] * (len(ROUTINES) + 1)
    assert schema.stored_routines_used_by(schema.connect("february")) == EVERY_ROUTINE


def test_login_that_cannot_act_as_the_owner_creates_only_the_guard(postgresql, make_schema):
    schema = make_schema()
    for objects in ("SCHEMA", "ALL TABLES IN SCHEMA"):
        postgresql.sql(f"GRANT ALL ON {objects} {schema.name} TO stranger")
    engine = schema.connect("stranger")
    engine.guard_fences()
    assert schema.stored_routines_used_by(engine) == set()
    assert schema.functions("proname::text") == ["comity_guard"]
    assert schema.stored_routines_used_by(schema.connect()) == EVERY_ROUTINE
    assert set(schema.functions(OWNERS)) == {"comity"}
    assert schema.stored_routines_used_by(schema.connect("stranger")) == EVERY_ROUTINE


@pytest.mark.parametrize(
    ("left_by", "login", "schema_owner", "is_repaired"),
    [
        ("january", "january", "keeper", True),
        ("january", "admin", "keeper", True),
        ("january", "february", "comity", True),
        ("january", "february", "keeper", False),
        ("admin", "comity", "comity", True),
        ("stranger", "comity", "comity", True),
    ],
)
def test_functions_of_another_login_are_made_again_if_the_role_may_drop_them(
    postgresql, schema, left_by, login, schema_owner, is_repaired
):
    schema.connect().guard_fences()
    postgresql.sql(f"ALTER SCHEMA {schema.name} OWNER TO {schema_owner}")
    postgresql.sql(f"GRANT ALL ON SCHEMA {schema.name} TO comity")
    before, log = schema.functions("pg_get_functiondef(oid)"), postgresql.primary.log.read_text()
    for each in schema.functions():  # The new owner must not inherit what the former one has added.
        postgresql.sql(f"ALTER FUNCTION {each} OWNER TO {left_by}; ALTER FUNCTION {each} SECURITY DEFINER")
    assert schema.stored_routines_used_by(schema.connect(login)) == (EVERY_ROUTINE if is_repaired else set())
    assert set(schema.functions(OWNERS)) == {"comity" if is_repaired else left_by}
    assert (schema.functions("pg_get_functiondef(oid)") == before) == is_repaired
    assert "ERROR" not in postgresql.primary.log.read_text().removeprefix(log)
    guards = f"SELECT tgname::text FROM pg_trigger WHERE tgrelid = '{schema.name}.comity_spaces'::regclass"
    assert postgresql.sql(guards) == [("comity_guard",)]


def test_guard_that_another_login_left_for_dropped_tables_is_made_again(postgresql, make_schema):
    schema = make_schema()
    schema.connect().guard_fences()
    postgresql.sql(f"SET search_path = {schema.name}; DROP TABLE comity_rows, comity_spaces")
    postgresql.sql(f"ALTER FUNCTION {schema.name}.comity_guard OWNER TO january")
    schema.connect().fence(SPACE)
    schema.connect("february").guard_fences()
    assert schema.functions(OWNERS) == ["comity"]
