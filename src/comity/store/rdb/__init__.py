"""Values in Redis's own form (DUMP, RESTORE), so that data can come from and go to a Redis.

`reading` knows all forms that Redis 5 to 7 write, `writing` one for each type. `packs` are lists packed into
a string.
"""
