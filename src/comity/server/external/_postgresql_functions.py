"""Runs the frequent statements as stored functions, whose plans the server keeps. See decision 50.

Planning costs the server more than running, and a pooler rules out prepared statements. The functions are
only a cache: each statement also has an inline form, which is made from the same text.
"""

# ruff: noqa: S608  # Only constants and a `PLAIN_SCHEMA` are formatted into the SQL.

from __future__ import annotations

import hashlib
import re
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Protocol

from comity.protocols.engine.contract import EngineError, Rejected
from comity.server.external._postgresql_connection import PLACEHOLDER, PLANNER_SETTINGS, Parameter

LOOKUP_INTERVAL_S = 30.0
"""How often the functions are inspected, and how long they are left alone after one has failed."""
PLAIN_SCHEMA = re.compile(r'\w+|"[\w .@-]+"')
"""The quoted names that mean the same inside a string. A schema with another name gets no functions."""
TABLES = re.compile(r"\bcomity_(?:rows|spaces)\b")

FIND_TABLES = """SELECT oid::bigint, relnamespace::regnamespace::text,
        has_schema_privilege(relnamespace, 'CREATE') AND current_setting('transaction_read_only') = 'off',
        EXISTS (SELECT FROM pg_roles AS other WHERE has_schema_privilege(other.oid, relnamespace, 'CREATE')
            AND NOT pg_has_role(other.oid, relowner, 'MEMBER')
            AND rolname NOT IN (current_user, 'pg_database_owner'))
    FROM pg_class WHERE oid = to_regclass('comity_rows')"""
"""The table, its schema, and whether this role and any untrusted one may create there."""
# An owner can change what a function does with the caller's rights. The owner of the table can do that
# anyway, with a trigger.
FIND_FUNCTIONS = """SELECT proname::text, stored.oid::bigint, prosrc,
        (rolsuper OR rolname = current_user OR proowner = relowner) AND NOT prosecdef
        AND has_function_privilege(stored.oid, 'EXECUTE')
        AND stored.oid = to_regproc(format('%s.%I', pronamespace::regnamespace, proname))
    FROM pg_class AS tables, pg_proc AS stored, pg_roles AS owners
    WHERE tables.oid = to_regclass('comity_rows') AND pronamespace = relnamespace AND owners.oid = proowner
    AND proname = ANY (string_to_array(%(names)s, ' ')::name[])"""
# A lost function is made again, so its creation waits neither for a standby nor for another creator.
BEFORE_CREATE = (
    "SELECT set_config('synchronous_commit', 'off', true), set_config('lock_timeout', '500', true)"
)
# Anyone who may create in the schema can take the name of a dropped function. This fails before the call is
# planned, unless the names still mean the objects that were inspected. It costs an eighth of a small
# commit, so it is left out where no untrusted role may create.
CHECK_UNCHANGED = """CASE WHEN to_regproc(%(function)s)::oid = %(function_oid)s::oid
    AND to_regclass('comity_rows')::oid = %(table_oid)s::oid
    THEN NULL ELSE 'comity_function_has_changed' END::regproc"""


class Routine(NamedTuple):
    """A query, or a PL/pgSQL block that returns one row. Its `text` names the parameters as %(name)s."""

    name: str
    text: str
    results: Mapping[str, str]
    """The type of each column. A block assigns to these names, and a query must not use them."""
    is_block: bool = False

    @property
    def parameters(self) -> list[str]:
        """The names of the parameters."""
        return list(dict.fromkeys(PLACEHOLDER.findall(self.text)))

    def inline(self) -> tuple[str, ...]:
        """Return statements that need no function. A DO block has neither parameters nor a result, so two
        cursors carry them.
        """
        if not self.is_block:
            return (self.text,)
        columns = ", ".join(f"%({name})s AS {name}" for name in self.parameters)
        variables = " ".join(f"{name} {kind};" for name, kind in self.results.items())
        block = f"""DO $$ DECLARE
            request refcursor := 'comity_request'; response refcursor := 'comity_response';
            given record; {variables}
        BEGIN FETCH request INTO given; {self.text}; OPEN response FOR SELECT {", ".join(self.results)};
        END $$"""
        return (
            f"DECLARE comity_request CURSOR FOR SELECT {columns}",
            PLACEHOLDER.sub(r"given.\1", block),
            "FETCH comity_response",
        )


class Function:
    """A routine as a function for the tables in one schema. Its name has the hash of its definition."""

    def __init__(self, routine: Routine, types: Mapping[str, str], schema: str) -> None:
        names = routine.parameters
        body = f"{routine.text}; RETURN NEXT" if routine.is_block else f"RETURN QUERY {routine.text}"
        body = PLACEHOLDER.sub(lambda found: f"${names.index(found[1]) + 1}", f"BEGIN {body}; END")
        self.body = TABLES.sub(lambda found: f"{schema}.{found[0]}", body)
        results = ", ".join(f"{name} {kind}" for name, kind in routine.results.items())
        settings = " ".join(f"SET {name} = {value}" for name, value in PLANNER_SETTINGS.items())
        # Only in a volatile function does each statement take its own snapshot, after it has locked its
        # tables. To an older snapshot, a table that ALTER TABLE has meanwhile rewritten looks empty.
        definition = f"""({", ".join(types[name] for name in names)}) RETURNS TABLE ({results})
            LANGUAGE plpgsql VOLATILE SECURITY INVOKER
            SET search_path = pg_catalog, pg_temp {settings} AS $${self.body}$$"""
        self.name = f"comity_{routine.name}_{hashlib.sha256(definition.encode()).hexdigest()[:16]}"
        self.full_name = f"{schema}.{self.name}"
        self.create = f"CREATE FUNCTION {self.full_name}{definition}"
        self.call = f"SELECT * FROM {self.full_name}({', '.join(f'%({name})s' for name in names)})"


class Transact(Protocol):
    """Runs statements in one transaction, and returns the rows of the last one."""

    def __call__(
        self,
        statements: Sequence[str],
        given: Mapping[str, Parameter],
        *,
        writes: bool,
        has_ranges: bool = False,
        setup: str = ...,
    ) -> list[Any]: ...


class _Call(NamedTuple):
    statement: str
    setup: str
    given: Mapping[str, Parameter]


class Routines:
    """Runs each routine in the cheapest form that works. Both forms do the same, so threads need not agree.

    `types` has the SQL type of each parameter.
    """

    def __init__(self, routines: Sequence[Routine], types: Mapping[str, str], transact: Transact) -> None:
        self._routines, self._types, self._transact = routines, types, transact
        self._inline = {each.name: each.inline() for each in routines}
        self._calls: dict[str, _Call] = {}
        """The usable functions, by routine."""
        self._next_lookup_s = self._next_creation_s = float("-inf")

    def run(
        self, routine: Routine, given: Mapping[str, Parameter], *, writes: bool, has_ranges: bool = False
    ) -> list[Any]:
        """Return the routine's rows. Only a call that `writes` creates functions."""
        if time.monotonic() >= (self._next_creation_s if writes else self._next_lookup_s):
            self._refresh(creates=writes)
        if call := self._calls.get(routine.name):
            try:
                arguments = {**given, **call.given}
                return self._transact(
                    [call.statement], arguments, writes=writes, has_ranges=has_ranges, setup=call.setup
                )
            except Rejected as error:  # It had no effect, unlike a call whose outcome is unknown.
                if type(error) is not Rejected:  # The cause is known, and is not the function.
                    raise
                self._calls = {}
        return self._transact(self._inline[routine.name], given, writes=writes, has_ranges=has_ranges)

    def _refresh(self, *, creates: bool) -> None:
        before = self._next_lookup_s, self._next_creation_s
        self._next_lookup_s = time.monotonic() + LOOKUP_INTERVAL_S
        if creates:
            self._next_creation_s = self._next_lookup_s
        try:
            self._calls = self._find_calls(creates=creates)
        except Rejected:  # The role may not read the catalogues.
            self._calls = {}
        except EngineError:
            self._next_lookup_s, self._next_creation_s = before
            raise

    def _find_calls(self, *, creates: bool) -> dict[str, _Call]:
        tables = self._transact([FIND_TABLES], {}, writes=False)
        if not tables or not PLAIN_SCHEMA.fullmatch(tables[0][1]):
            return {}
        ((table_oid, schema, may_create, is_shared),) = tables
        wanted = {each.name: Function(each, self._types, schema) for each in self._routines}
        names = {"names": " ".join(each.name for each in wanted.values())}
        stored = self._transact([FIND_FUNCTIONS], names, writes=False)
        missing = [each.create for each in wanted.values() if all(row[0] != each.name for row in stored)]
        if missing and creates and may_create:
            with suppress(EngineError):  # Another process may have been faster.
                self._transact([BEFORE_CREATE, *missing], {}, writes=True)
            stored = self._transact([FIND_FUNCTIONS], names, writes=False)
        oids = {(name, body): oid for name, oid, body, is_usable in stored if is_usable}
        return {
            routine: _Call(
                each.call,
                CHECK_UNCHANGED if is_shared else "NULL",
                {"function": each.full_name, "function_oid": oid, "table_oid": table_oid},
            )
            for routine, each in wanted.items()
            if (oid := oids.get((each.name, each.body)))
        }
