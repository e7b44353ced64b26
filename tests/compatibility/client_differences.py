"""The tests of redis-py and fakeredis that are known to fail, as patterns of their names with the reasons."""

import re

from tests.compatibility.reasons import reason_of

DIFFERENCES = (
    (
        r"::test_(not_require_full_coverage_cluster_down_error|cluster_links)\b",
        "`CLUSTER ADDSLOTS`, `DELSLOTS` and `LINKS` do not exist",
    ),
    (r"::test_get_moveable_keys\b", "`MIGRATE` does not exist"),
    (
        r"::test_(bg)?save(_timestamp_update)?\b",
        "`SAVE` and `BGSAVE` fail without an `export_dir`",
    ),
    (
        r"::test_(client_kill_invalid_id|pubsub_help_redis71)\b",
        "Some errors and help texts are worded differently",
    ),
    (r"string_commands.py::test_setrange\[Strict", "`proto-max-bulk-len` is 100 MiB by default, not 512 MiB"),
    (r"::test_scan_delete_unseen_key_while", "`SCAN 0` examines 128 keys by default, not 10"),
    (
        r"/test_valkey/|::test_(acl_cat|eval_call_bool7_valkey|vadd_values_insufficient_args)\[Strict",
        "Tests for Valkey or Redis 8 are skipped, because comity reports the version Redis 7.4",
    ),
    (r"bloom\w*.py::test_(create|bf_reserve|create_cf|cf_\w+)\b", "There are no cuckoo filters"),
    (
        r"::test_search_resp3_bytes_keys\[default",
        "One test expects redis-py's default result classes, which `--protocol=3` turns off",
    ),
)

_REJECTION = (
    r"(?:ResponseError: (?:.*caused error: |CONFIG SET failed .*? - )?|assert 'Syntax error' in ')"
    r"(.*? is not supported)"
)


def difference_of(test: str, failure: str) -> str:
    """Return why a test failed, or "". A search test may end with an error that names what is unsupported."""
    if "/test_search.py::" in test and (found := re.search(_REJECTION, failure)):
        return found[1]
    return reason_of(test, DIFFERENCES)
