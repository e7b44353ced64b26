"""The documented reasons for Valkey test failures, keyed by patterns of test names."""

from __future__ import annotations

import re

NAMES = "`OBJECT ENCODING` depends only on the current value, not on its history"
ORDER = "Hash fields are ordered by hash, not by insertion"

SKIPPED = (
    ("PFSELFTEST|self test", "`PFSELFTEST` is not supported"),
    ("MIGRATE", "`MIGRATE` is not supported"),
    ("stream events test", "A consumer that `XREADGROUP` or `XCLAIM` creates causes no notification"),
    ("eviction keys should be", "Keys are evicted in the background, so the invalidation follows the reply"),
)
"""Patterns of tests that are skipped because their failure disturbs all later tests, with the reasons."""

REASONS = (
    ("encoding|raw to int|integer-encoded", NAMES),
    ("ziplist of various encodings", ORDER),
    ("hll-sparse-max-bytes", "`hll-sparse-max-bytes` has no effect; it is always 3,000"),
    ("cache invalidation", "The cardinality is not cached in the value, so reads never modify it"),
    ("very long nested loops", "Patterns are limited to 4,096 bytes"),
    ("crossing pole", "Without `ASC` or `DESC`, members are returned in a different order"),
    ("dirty", "`INFO` does not count changes since the last save"),
    (
        "non-subscribed",
        "Newer than Redis 7.4: the test expects an error for a channel without a subscription",
    ),
    ("eviction keys", "The test depends on the exact value of `used_memory`"),
    ("CONFIG", "The test uses settings that comity does not have"),
    ("client input output", "Commands called by a script are not counted"),
    ("Circular BRPOPLPUSH", "A blocked client is served after the command that wakes it, not during it"),
    ("Consistent eval error", "An error in a script is counted once, for the script"),
    ("cmsgpack pack/unpack", "The script handles half a million elements and exceeds the time limit"),
    ("config error|SHUTDOWN", "`CONFIG SET` and `SHUTDOWN` are not allowed in a transaction"),
    ("Nested MULTI", "Newer than Redis 7.4: the test expects `EXEC` to abort"),
    ("legacy .Redis", "The test loads an RDB file into the server"),
    ("used_memory_lua|leak in the Lua", "`used_memory_lua` includes the Lua modules"),
    ("SET and ZSET", NAMES),
    ("SCRIPTING FLUSH ASYNC", "The cause has not been identified"),
    ("FLUSH|Flushall", "A flush also aborts transactions that watch a missing key"),
    ("use-memory", "The test depends on Redis's memory accounting"),
    ("LIMIT", "`stream-node-max-entries` has no effect; it is always 100"),
    ("persistence", "The test loads an RDB file into the server"),
    ("LRU|LFU", "Idle time is tracked for groups of keys, not for each key"),
    ("Nested MULTI|WATCH inside", "Newer than Redis 7.2: the test expects the transaction to abort"),
    ("unsubscribe inside multi", "Unsubscribing inside a transaction is not supported"),
    ("good replicas", "`min-replicas-to-write` does not apply: a majority stores every acknowledged write"),
    ("SCRIPT SHOW", "Newer than Redis 7.4: `SCRIPT SHOW` is not supported"),
    ("DEBUG|odd commands", "`DEBUG` and `MIGRATE` are not supported"),
    ("full command exists", "ACL rules cannot exclude one subcommand of `MEMORY`"),
    ("when AUTH is required", "Existing connections stay authenticated"),
    ("blocked command gets rejected", "The command is counted as failed, not as rejected"),
    ("MULTI with", "The test needs `SAVE`, `SHUTDOWN` or `CONFIG SET`"),
)


def reason_of(name: str, reasons: tuple[tuple[str, str], ...] = REASONS) -> str:
    """Return the reason that the named test fails, or "" if none is recorded."""
    return next((reason for pattern, reason in reasons if re.search(pattern, name)), "")
