"""The SQL that lists namespaces, and that keeps a cluster from erasing those that another has attached."""

# ruff: noqa: S608  # Only constants are formatted into the SQL.

from comity.protocols.engine.contract import ERASED, FIRST_GENERATION, VERSION_BITS
from comity.server.external._postgresql_locks import LOCK_SPACE
from comity.server.external._postgresql_owners import MAY_CREATE_AS_OWNER, MAY_REPLACE

HAS_TABLES = "SELECT to_regclass('comity_spaces') IS NOT NULL"
FENCES = f"SELECT space, fence FROM comity_spaces WHERE fence < {ERASED}"
RETIRE = (
    "SELECT set_config('comity.retiring', 'on', true)",
    f"""INSERT INTO comity_spaces SELECT %(name)s, {ERASED} FROM {LOCK_SPACE} ON CONFLICT (space) DO UPDATE
    SET fence = CASE WHEN comity_spaces.fence > %(epoch)s THEN comity_spaces.fence ELSE {ERASED} END
    RETURNING fence""",
)
# Releases before format 13 set the final fence unconditionally, but delete nothing unless that has worked.
GUARD = f"""DO $$ DECLARE
    guard text := 'comity_guard'; spaces text := 'comity_spaces'; tables record;
BEGIN
    PERFORM pg_advisory_xact_lock(hashtext('comity'));
    IF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = 'comity_spaces'::regclass AND tgname = 'comity_guard')
        THEN RETURN;
    END IF;
    SELECT relnamespace::regnamespace::text AS schema, pg_get_userbyid(relowner)::text AS owner,
        {MAY_CREATE_AS_OWNER} AND coalesce(proowner = relowner, true) AS may_create,
        {MAY_REPLACE} AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgfoid = pg_proc.oid) AS may_replace
    INTO tables FROM pg_class
    LEFT JOIN pg_proc ON proname = 'comity_guard' AND pronamespace = relnamespace AND pronargs = 0
    WHERE pg_class.oid = 'comity_spaces'::regclass;
    IF tables.may_create OR tables.may_replace THEN  -- Otherwise the login keeps it, as the guard is needed.
        guard := tables.schema || '.comity_guard';
        spaces := tables.schema || '.comity_spaces';
        IF tables.may_replace THEN EXECUTE 'DROP FUNCTION ' || guard || '()'; END IF;
        PERFORM set_config('search_path', 'pg_catalog, pg_temp', true);
        PERFORM set_config('role', tables.owner, true);
    END IF;
    EXECUTE pg_catalog.format($sql$
        CREATE OR REPLACE FUNCTION %1$s() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN RAISE ''another cluster has attached these rows''; END';
        CREATE TRIGGER comity_guard BEFORE UPDATE OF fence ON %2$s FOR EACH ROW WHEN (
            OLD.fence BETWEEN {FIRST_GENERATION << VERSION_BITS} AND {ERASED - 1} AND NEW.fence = {ERASED}
            AND current_setting('comity.retiring', true) IS DISTINCT FROM 'on'
        ) EXECUTE FUNCTION %1$s()$sql$, guard, spaces);
END $$"""
MISOWNED_GUARD = f"""SELECT tgfoid::regprocedure::text FROM pg_trigger AS guard, pg_class, pg_proc
    WHERE tgrelid = to_regclass('comity_spaces') AND tgname = 'comity_guard' AND proname = 'comity_guard'
    AND pg_class.oid = tgrelid AND pg_proc.oid = tgfoid AND {MAY_REPLACE}
    AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgfoid = guard.tgfoid AND oid <> guard.oid)"""
"""The guard's function, if this role can give it to the table's owner and no other trigger needs it."""
REPLACE_GUARD = (
    f"""DO $$ DECLARE misowned text; BEGIN
        PERFORM pg_advisory_xact_lock(hashtext('comity'));
        FOR misowned IN {MISOWNED_GUARD} LOOP EXECUTE 'DROP FUNCTION ' || misowned || ' CASCADE'; END LOOP;
    END $$""",
    GUARD,
)
