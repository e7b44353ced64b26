"""The SQL that lists namespaces, and that keeps a cluster from erasing those that another has attached."""

# ruff: noqa: S608  # Only constants are formatted into the SQL.

from comity.protocols.engine.contract import ERASED, FIRST_GENERATION, VERSION_BITS
from comity.server.external._postgresql_locks import LOCK_SPACE

HAS_TABLES = "SELECT to_regclass('comity_spaces') IS NOT NULL"
FENCES = f"SELECT space, fence FROM comity_spaces WHERE fence < {ERASED}"
RETIRE = (
    "SELECT set_config('comity.retiring', 'on', true)",
    f"""INSERT INTO comity_spaces SELECT %(name)s, {ERASED} FROM {LOCK_SPACE} ON CONFLICT (space) DO UPDATE
    SET fence = CASE WHEN comity_spaces.fence > %(epoch)s THEN comity_spaces.fence ELSE {ERASED} END
    RETURNING fence""",
)
# Releases before format 13 set the final fence unconditionally, but delete nothing unless that has worked.
GUARD = f"""DO $$ BEGIN
    PERFORM pg_advisory_xact_lock(hashtext('comity'));
    IF NOT EXISTS (
        SELECT FROM pg_trigger WHERE tgrelid = 'comity_spaces'::regclass AND tgname = 'comity_guard'
    ) THEN
        CREATE OR REPLACE FUNCTION comity_guard() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN RAISE ''another cluster has attached these rows''; END';
        CREATE TRIGGER comity_guard BEFORE UPDATE OF fence ON comity_spaces FOR EACH ROW WHEN (
            OLD.fence BETWEEN {FIRST_GENERATION << VERSION_BITS} AND {ERASED - 1} AND NEW.fence = {ERASED}
            AND current_setting('comity.retiring', true) IS DISTINCT FROM 'on'
        ) EXECUTE FUNCTION comity_guard();
    END IF;
END $$"""
