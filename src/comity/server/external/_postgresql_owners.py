"""The SQL conditions under which a login can give comity's functions to the owner of the tables.

A login may be short-lived, so it creates functions in the owner's role. A function of another role is dropped
and made again. ALTER FUNCTION ... OWNER would let that role's code run with the owner's rights.
"""

# ruff: noqa: S608  # Only constants are formatted into the SQL.

MAY_CREATE_AS_OWNER = """(has_schema_privilege(relowner, relnamespace, 'CREATE')
    AND has_schema_privilege(relowner, relnamespace, 'USAGE') AND pg_has_role(relowner,
        CASE WHEN current_setting('server_version_num')::int < 160000 THEN 'MEMBER' ELSE 'SET' END))"""
"""A condition on a row of `pg_class`."""
MAY_REPLACE = f"""(proowner <> relowner AND {MAY_CREATE_AS_OWNER} AND (pg_has_role(proowner, 'USAGE')
    OR pg_has_role((SELECT nspowner FROM pg_namespace WHERE oid = pronamespace), 'USAGE')))"""
"""A condition on rows of `pg_class` and `pg_proc`: the function has another owner than the table, and this
role may drop it and create it again.
"""
