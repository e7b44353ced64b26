"""Commits wait for the disk, whatever the default of `synchronous_commit` is."""

from contextlib import ExitStack, closing

import pytest
from tests.support.pgbouncer import pgbouncer

from comity.protocols.engine.contract import ABSENT, ANY, Row, Space
from comity.server.external._postgresql_functions import Routines
from comity.server.external.postgresql import PostgreSQL

# A deferred trigger runs at COMMIT, and so sees the setting that counts.
RECORD_COMMITS = """CREATE TABLE commits (setting text); GRANT INSERT ON commits TO PUBLIC;
    CREATE FUNCTION record_commit() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN INSERT INTO public.commits SELECT current_setting('synchronous_commit'); RETURN NULL; END $$;
    CREATE CONSTRAINT TRIGGER recorded AFTER INSERT OR UPDATE OR DELETE ON comity_rows
        INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION record_commit();
    CREATE CONSTRAINT TRIGGER recorded AFTER INSERT OR UPDATE OR DELETE ON comity_spaces
        INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION record_commit()"""


@pytest.fixture(scope="module")
def server(postgresql):
    with closing(PostgreSQL(postgresql.url)) as engine:
        engine.fence(Space("first", 1))
    postgresql.sql(RECORD_COMMITS)
    return postgresql


@pytest.mark.parametrize(
    ("default", "used", "path"),
    [
        ("off", "on", "functions"),
        ("off", "on", "inline"),
        ("off", "on", "pgbouncer"),
        ("local", "on", "functions"),
        ("remote_write", "on", "functions"),
        ("remote_apply", "remote_apply", "functions"),
    ],
)
def test_every_write_raises_a_weak_default_and_keeps_a_strong_one(server, monkeypatch, default, used, path):
    server.sql(f"ALTER ROLE ALL SET synchronous_commit = {default}")
    if path == "inline":
        monkeypatch.setattr(Routines, "_find_calls", lambda *_, **__: {})
    with ExitStack() as stack:
        url = stack.enter_context(pgbouncer(server)) if path == "pgbouncer" else server.url
        engine, space = stack.enter_context(closing(PostgreSQL(url))), Space(default + path, 9)
        for write in (
            lambda: engine.fence(space),
            lambda: engine.write(space, [Row(b"k" + bytes(9), b"v", ANY), Row(b"other", b"v", ANY)]),
            lambda: engine.delete_values(space, b"k", 10, Row(b"guard", None, ABSENT)),
            lambda: engine.retire(space),
            lambda: engine.erase(space.name),
        ):
            server.sql("DELETE FROM commits")
            write()
            assert server.sql("SELECT DISTINCT setting FROM commits") == [(used,)]
        found = engine.inspect()
        assert (found.loses, found.settings["synchronous_commit"]) == (False, used)
