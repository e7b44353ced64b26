"""The driver for PostgreSQL 12 and later, using psycopg and a libpq URL. The URL must have no password: libpq
finds it itself, for example in ~/.pgpass.

Every statement runs in autocommit mode, so that a paused node never holds a lock.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict

from comity.protocols.engine.contract import (
    ABSENT,
    ANSWER_BYTES,
    PATIENCE_S,
    Abilities,
    EngineError,
    Findings,
    Rejected,
    Row,
    Space,
    Unavailable,
)

SESSION_SETUP_SQL = """SET default_transaction_isolation = 'read committed'; SET statement_timeout = 2500;
    SET client_min_messages = warning; SET enable_seqscan = off; SET jit = off"""
CREATE_TABLES_SQL = """DO $$ BEGIN
    IF to_regclass('comity_rows') IS NULL THEN
        PERFORM pg_advisory_xact_lock(hashtext('comity'));
        CREATE TABLE IF NOT EXISTS comity_spaces (space text COLLATE "C" PRIMARY KEY, fence bigint NOT NULL);
        CREATE TABLE IF NOT EXISTS comity_rows (space text COLLATE "C", place bytea, value bytea NOT NULL,
            version bigint NOT NULL, PRIMARY KEY (space, place));
    END IF;
END $$"""
FENCE = """INSERT INTO comity_spaces VALUES (%(name)s, %(epoch)s)
    ON CONFLICT (space) DO UPDATE SET fence = greatest(comity_spaces.fence, excluded.fence)"""
READ = """SELECT fence, place, value, version FROM comity_spaces LEFT JOIN (
        SELECT *, sum(size) OVER (ORDER BY at) - size AS before
        FROM unnest(%(places)b::bytea[]) WITH ORDINALITY AS asked (place, at) LEFT JOIN LATERAL (
            SELECT value, version FROM comity_rows WHERE space = %(name)s AND place = asked.place LIMIT 1
        ) AS held ON true, coalesce(length(value), 0) AS size
    ) AS found ON before < %(bytes)s WHERE space = %(name)s ORDER BY at"""
SCAN = """SELECT fence, place, value, version FROM comity_spaces LEFT JOIN (
        SELECT place, value, version, sum(length(value)) OVER (ORDER BY place) - length(value) AS before
        FROM comity_rows WHERE space = %(name)s AND place >= %(start)s AND place < %(end)s
        ORDER BY place LIMIT %(most)s
    ) AS found ON before < %(bytes)s WHERE space = %(name)s ORDER BY place"""
# The lock on the fence row is held until commit, so writes to one namespace cannot deadlock.
WRITE = """WITH gate AS MATERIALIZED (SELECT fence FROM comity_spaces WHERE space = %(name)s FOR UPDATE),
    asked AS MATERIALIZED (
        SELECT * FROM unnest(%(places)b::bytea[], %(values)b::bytea[], %(versions)s::bigint[])
        AS given (place, value, version) WHERE (SELECT fence FROM gate) <= %(epoch)s),
    overwritten AS (
        INSERT INTO comity_rows SELECT %(name)s, place, value, txid_current() FROM asked WHERE version < 0
        ON CONFLICT (space, place) DO UPDATE SET value = excluded.value, version = excluded.version
        RETURNING place),
    made AS (
        INSERT INTO comity_rows SELECT %(name)s, place, value, txid_current() FROM asked WHERE version = 0
        ON CONFLICT DO NOTHING RETURNING place),
    changed AS (
        UPDATE comity_rows AS held SET value = asked.value, version = txid_current() FROM asked
        WHERE space = %(name)s AND held.place = ANY (%(places)b) AND asked.value IS NOT NULL
        AND (held.place, held.version) = (asked.place, asked.version) RETURNING held.place),
    deleted AS (
        DELETE FROM comity_rows AS held USING asked
        WHERE space = %(name)s AND held.place = ANY (%(places)b) AND asked.value IS NULL
        AND (held.place, held.version) = (asked.place, asked.version) RETURNING held.place)
    SELECT (SELECT fence FROM gate),
        ARRAY (TABLE overwritten UNION ALL TABLE made UNION ALL TABLE changed UNION ALL TABLE deleted)"""
ERASE = """DELETE FROM comity_rows WHERE space = %(name)s
    AND place = ANY (ARRAY (SELECT place FROM comity_rows WHERE space = %(name)s LIMIT 1000)) RETURNING 1"""
INSPECT = """SELECT name, setting FROM pg_settings WHERE name IN
        ('server_version', 'fsync', 'full_page_writes', 'synchronous_commit', 'synchronous_standby_names')
    UNION ALL SELECT 'standbys', coalesce(string_agg(coalesce(sync_state, 'hidden'), ' '), '')
        FROM pg_stat_replication
    UNION ALL SELECT 'unlogged', relname FROM pg_class
        WHERE oid IN (to_regclass('comity_rows'), to_regclass('comity_spaces')) AND relpersistence <> 'p'"""
IN_DOUBT_SQLSTATES = ("08", "40003")
"""SQLSTATEs with an unknown outcome: the connection failed, or a proxy reports that it does not know."""
TRANSIENT_SQLSTATES = ("25", "40", "55", "57")
"""SQLSTATE classes of transient errors: read-only mode, a conflict, a lock or a timeout."""
PARAMETERS = {"host", "port", "user", "dbname", "options", "sslmode", "channel_binding", "application_name"}
"""The allowed URL parameters. None names a local file; use libpq's variables for those, such as
PGSSLROOTCERT.
"""


class PostgreSQL:
    """The PostgreSQL backend.

    All namespaces share two tables. A row's version is the ID of the transaction that last wrote it.
    """

    abilities = Abilities(
        linearizable_reads=True,
        compare_and_set=True,
        keys_at_once=512,
        watch=False,
        expiry=False,
        key_bytes=2000,  # An index entry is limited to a third of a page.
        value_bytes=8 << 20,
    )

    def __init__(self, url: str) -> None:
        try:
            given = conninfo_to_dict(url)
        except psycopg.Error as error:
            raise ValueError(_first_line(error)) from None
        if others := sorted(given.keys() - PARAMETERS):
            raise ValueError(
                f"unsupported URL parameter {others[0]}; supported: {', '.join(sorted(PARAMETERS))}"
            )
        usual = {"connect_timeout": 2, "application_name": "comity"}
        self._parameters: dict[str, Any] = {**usual, **given, "target_session_attrs": "read-write"}
        self._idle_connections: list[psycopg.Connection[Any]] = []

    def _connection(self) -> tuple[psycopg.Connection[Any], bool]:
        """Return an idle or new connection, and whether it is new."""
        with suppress(IndexError):
            return self._idle_connections.pop(), False
        try:
            return psycopg.connect(autocommit=True, **self._parameters), True
        except psycopg.Error as error:
            raise Unavailable(_first_line(error)) from None

    def _run(self, statement: str, **given: Any) -> list[Any]:
        connection, new = self._connection()
        warnings: list[str] = []

        def warned(notice: psycopg.errors.Diagnostic) -> None:
            if (notice.sqlstate or "").startswith(("57", "01000")):
                warnings.append(notice.message_primary or "")

        # Cancelling a commit that waits for a standby makes it visible, so a timeout disconnects instead.
        line = socket.socket(fileno=os.dup(connection.fileno()))
        timer = threading.Timer(PATIENCE_S, _shut_down_socket, [line])
        timer.start()
        connection.add_notice_handler(warned)
        try:
            if new:
                connection.execute(SESSION_SETUP_SQL)
            cursor = connection.execute(statement, given or None, binary=True)
            rows = cursor.fetchall() if cursor.description else []
        except psycopg.Error as error:
            connection.close()
            self.close()  # The idle connections go to the same server.
            if error.diag.severity_nonlocalized != "ERROR" or (error.sqlstate or "").startswith(
                IN_DOUBT_SQLSTATES
            ):
                raise EngineError(_first_line(error)) from None
            raise (Unavailable if (error.sqlstate or "").startswith(TRANSIENT_SQLSTATES) else Rejected)(
                _first_line(error)
            ) from None
        finally:
            timer.cancel()
            timer.join()
            line.close()
        connection.remove_notice_handler(warned)
        self._idle_connections.append(connection)
        if warnings and statement in (WRITE, FENCE):  # Another session cancelled the wait for the standby.
            raise EngineError(warnings[0])
        return rows

    def _rows(self, statement: str, space: Space, **given: Any) -> list[Row]:
        found = self._run(statement, name=space.name, bytes=ANSWER_BYTES, **given)
        space.check(found[0][0] if found else None)
        return [
            Row(place, value, version or ABSENT) for _, place, value, version in found if place is not None
        ]

    def fence(self, space: Space) -> None:
        """Raise the namespace's fencing epoch, after writes in progress have finished."""
        self._run(CREATE_TABLES_SQL)
        self._run(FENCE, **space._asdict())

    def read(self, space: Space, places: Sequence[bytes]) -> list[Row]:
        """Read the rows with the keys `places`, and the fencing epoch, from one snapshot. The result ends
        early once it has reached `ANSWER_BYTES`.
        """
        return self._rows(READ, space, places=list(places))

    def scan(self, space: Space, start: bytes, end: bytes, most: int) -> list[Row]:
        """Read up to `most` rows in primary key order."""
        return self._rows(SCAN, space, start=start, end=end, most=most)

    def write(self, space: Space, rows: Sequence[Row]) -> list[bool]:
        """Write rows in one statement, and return for each whether it was written. A conditional row is
        written only if its stored version is the expected one.
        """
        places, values, versions, _ = map(list, zip(*rows, strict=True))
        ((fence, written),) = self._run(
            WRITE, **space._asdict(), places=places, values=values, versions=versions
        )
        space.check(fence)
        return list(map(set(written).__contains__, places))

    def changes(self, space: Space) -> None:
        """Return None (changes unknown), because tracking them with NOTIFY would serialize all commits."""

    def erase(self, name: str) -> bool:
        """Delete up to 1,000 rows of a namespace. Return True if it was already empty."""
        return not self._run(ERASE, name=name)

    def inspect(self) -> Findings:
        """Report the durability implied by this user's effective settings and by the standbys."""
        return durability_findings(dict(self._run(INSPECT)))

    def close(self) -> None:
        """Close the idle connections."""
        with suppress(IndexError):
            while True:
                self._idle_connections.pop().close()


def durability_findings(settings: dict[str, str]) -> Findings:
    """Interpret server settings, following the manual's chapters "Reliability" and "High Availability"."""
    version, commit = settings.pop("server_version"), settings["synchronous_commit"]
    standbys = settings["standbys"].split()
    waits = bool(settings["synchronous_standby_names"]) and commit not in ("off", "local")
    all_waited = set(standbys) <= {"sync"} or standbys in (["quorum"], ["hidden"])
    unflushed = commit == "remote_write"
    risks = {
        "any data on power failure, because fsync is off": settings["fsync"] == "off",
        "partly written pages on power failure, because full_page_writes is off": settings["full_page_writes"]
        == "off",
        "all data in a crash, because a table is unlogged": "unlogged" in settings,
        "the last acknowledged writes in a crash, because synchronous_commit is off": commit == "off",
        "acknowledged writes, when an asynchronous standby is promoted": bool(standbys) and not waits,
        "acknowledged writes, when a standby that has not confirmed them is promoted": waits
        and not all_waited,
        "acknowledged writes, when a standby is promoted after it lost power": waits and unflushed,
    }
    lost = [risk for risk, given in risks.items() if given]
    kept = (
        "no acknowledged writes, if a synchronous standby is promoted"
        if waits
        else "nothing in a crash; all data if the disk is lost, because no standby is connected"
    )
    remarks = [
        "stop the old primary before promoting a standby; two primaries cause stale reads and lost writes"
    ]
    if waits:
        remarks.append(
            "a restarted primary exposes commits that no standby has yet; a failover may lose them"
        )
        remarks.append(
            f"writes block while no standby confirms them{'' if standbys else ', which is the case now'}"
        )
    if "hidden" in standbys:
        remarks.append("this user cannot see which standbys are synchronous; grant it pg_read_all_stats")
    return Findings(
        f"PostgreSQL {version.split()[0]}", settings, bool(lost), "; ".join(lost) or kept, remarks
    )


def _shut_down_socket(line: socket.socket) -> None:
    with suppress(OSError):
        line.shutdown(socket.SHUT_RDWR)


def _first_line(error: psycopg.Error) -> str:
    return str(error).partition("\n")[0][:300]


connect = PostgreSQL
