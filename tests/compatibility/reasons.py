"""The documented reasons for Valkey test failures, keyed by patterns of test names.

`make compatibility` accepts any failure that matches a pattern, so a pattern must not match a passing test.
"""

import re

NAMES = "`OBJECT ENCODING` depends only on the current value, not on its history"

SKIPPED = (
    ("PFSELFTEST|self test", "`PFSELFTEST` is not supported"),
    ("stream events test", "The test of stream notifications has not been tried with this version"),
    ("eviction keys should be", "Keys are evicted in the background, so the invalidation follows the reply"),
)
"""Patterns of tests that are skipped because their failure disturbs all later tests, with the reasons."""

REASONS = (
    ("should update encoding from raw to int|SETRANGE against integer-encoded|APPEND modifies the", NAMES),
    ("List listpack -> quicklist encoding|SINTER with same integer elements|acts on SET and ZSET", NAMES),
    ("hll-sparse-max-bytes", "`hll-sparse-max-bytes` has no effect; it is always 3,000"),
    ("cache invalidation", "The cardinality is not cached in the value, so reads never modify it"),
    ("very long nested loops", "Patterns are limited to 4,096 bytes"),
    ("crossing pole", "Without `ASC` or `DESC`, members are returned in a different order"),
    ("BYBOX one must exist", "The error also names `BYPOLYGON`, as in Valkey 9.1"),
    ("increase dirty", "`rdb_changes_since_last_save` is always 0, because every write is durable"),
    ("non-subscribed", "The test expects a `NOSUB` error, which Valkey 9.1 does not send either"),
    ("CLIENT KILL with illegal", "A non-numeric client ID is a syntax error, as in Valkey 9.1"),
    ("CONFIG [GS]ET (.*multiple|rollback|hidden)", "The test uses settings that comity does not have"),
    ("client input output|Consistent eval error", "Commands called by a script are not counted"),
    ("Circular BRPOPLPUSH", "A blocked client is served after the reply to the waking command"),
    ("CLUSTER RESET", "`CLUSTER RESET` does not exist, so the error says unknown instead of not allowed"),
    ("MULTI with SHUTDOWN", "`SHUTDOWN` does not exist, so the error says unknown instead of not allowed"),
    ("Nested MULTI", "As in Redis, a nested `MULTI` is an error that does not abort the transaction"),
    ("legacy .Redis <= v6", "A stream restored from a Redis 6.2 dump has no `entries-read` for its groups"),
    ("leak in the Lua", "`used_memory_lua` includes the Lua modules, so it exceeds the test's 100 kB"),
    ("does not touch non affected", "A flush also aborts transactions that watch a missing key"),
    ("with LIMIT consec|XTRIM with LIMIT", "`stream-node-max-entries` has no effect; it is always 100"),
    ("set LRU", "`RESTORE` ignores `IDLETIME`"),
    ("set LFU", "`RESTORE` ignores `FREQ`"),
    ("good replicas$", "`min-replicas-to-write` does not apply: a majority stores every acknowledged write"),
    ("SCRIPT SHOW", "`SCRIPT SHOW` is not supported"),
    ("DEBUG sub|odd commands", "`DEBUG` and `MIGRATE` are not supported"),
    ("when AUTH is required", "Existing connections stay authenticated"),
    ("blocked command gets rejected", "The command is counted as failed, not as rejected"),
)


def reason_of(name: str, reasons: tuple[tuple[str, str], ...] = REASONS) -> str:
    """Return the reason that the named test fails, or "" if none is recorded."""
    return next((reason for pattern, reason in reasons if re.search(pattern, name)), "")
