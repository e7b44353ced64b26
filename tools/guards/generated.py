"""The fixed table of generated runs, and the saved record of what each run triggers."""

import hashlib
import json
import re
from collections import defaultdict
from collections.abc import Iterable
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

from tools.guards import forks
from tools.guards.areas import ROOT, SOURCE, guarding_modules

SIMULATIONS = "tools/guards/simulations.py"
# A file in tests/, words from the name of one test, and how many of its first cases run. A test belongs here
# if a seed decides its operations or faults, it runs in virtual time, and a model or an invariant checks it.
GENERATORS = (
    ("deployments/test_absences", "random_absences", 4),
    ("deployments/test_lives", "each_kind_of_step", 3),
    ("deployments/test_mistakes", "random_mistakes", 10),
    ("simulation/test_coordination_seeds", "backend_restarts_and_failed", 4),
    ("simulation/test_coordination_seeds", "exclusive_and_fenced", 12),
    ("simulation/test_raft_migrations", "repeated_migrations", 4),
    ("simulation/test_replicated_lives", "acknowledged_results_hold", 32),
    ("simulation/test_replicated_lives", "still_importing", 3),
    ("simulation/test_replicated_mishaps", "aborted_at_any_moment", 15),
    ("simulation/test_replicated_mishaps", "through_mishaps", 12),
    ("simulation/test_replicated_seeds", "calls_are_linearizable", 9),
    ("simulation/test_retry_lives", "late_retry", 10),
    ("simulation/test_transaction_obstacles", "its_obstacle", 20),
    ("unit/backup/test_clock_steps", "restores_have_the_last_state", 4),
    ("unit/backup/test_distance", "uneven_delays", 1),
    ("unit/backup/test_event_cut", "precede_the_flush", 4),
    ("unit/backup/test_leaderless_faults", "whole_recovery_point", 2),
    ("unit/backup/test_lost_objects", "random_losses", 2),
    ("unit/backup/test_repeated_flushes", "generated_flushes_leave", 3),
    ("unit/backup/test_resume", "random_restarts", 3),
    ("unit/backup/test_round_trips", "buffered_entries", 30),
    ("unit/backup/test_round_trips", "chunks_pages_and_replies", 4),
    ("unit/backup/test_round_trips", "interrupted_downloads", 15),
    ("unit/backup/test_round_trips", "segments_and_bundles", 40),
    ("unit/backup/test_salvage_reports", "as_its_survivors_have_it", 6),
    ("unit/backup/test_several_runs", "segments_of_all_runs", 8),
    ("unit/backup/test_shard_copy", "copied_shard_equals", 8),
    ("unit/node/clients/test_generated_large_pipelines", "if_a_replica_dies", 1),
    ("unit/node/clients/test_outage", "random_partitions", 2),
    ("unit/node/control/migration/test_backend_collections", "effect_of_a_full_copy", 8),
    ("unit/node/control/migration/test_leaderless_sources", "unreliable_network", 4),
    ("unit/node/control/migration/test_record_blocks", "changes_during_the_scan", 8),
    ("unit/node/control/migration/test_round_trips", "rebuild_the_source", 18),
    ("unit/node/control/test_acceptance", "in_all_orders", 3),
    ("unit/node/control/test_acceptance", "in_sampled_orders", 2),
    ("unit/node/control/test_acceptance", "lone_copy_of_three", 3),
    ("unit/node/control/test_acceptance", "no_sampled_order", 2),
    ("unit/node/control/test_keyspace_churn", "under_churn", 6),
    ("unit/node/control/test_old_copies", "starts_from_copies", 4),
    ("unit/node/control/test_repeated_drops", "overlapping_drops", 8),
    ("unit/node/dispatch/blocking/test_busy_queues", "while_their_keyspace_changes", 4),
    ("unit/node/fast_path/test_same_as_turns", "random_workload", 4),
    ("unit/node/fast_path/test_same_under_faults", "workload_under_faults", 2),
    ("unit/node/feed/test_abandoned_history", "continues_exactly", 3),
    ("unit/node/feed/test_migrations", "migrations_and_crashes", 2),
    ("unit/node/groups/test_backend_flushes", "flush_leaves_no_rows", 3),
    ("unit/node/groups/test_backend_interruptions", "cut_at_large_replies", 4),
    ("unit/node/groups/test_backend_round_trips", "equal_those_of_raft", 2),
    ("unit/node/groups/test_backend_round_trips", "uncontended_commands", 3),
    ("unit/node/groups/test_backend_transactions", "large_collections_give", 3),
    ("unit/node/groups/test_copies_after_failovers", "exactly_the_surviving_writes", 3),
    ("unit/node/groups/test_pipeline_order", "sent_one_by_one", 8),
    ("unit/node/groups/test_process_churn", "know_exactly_each_other", 6),
    ("unit/node/groups/test_process_log_round_trips", "arrive_whole", 12),
    ("unit/node/groups/test_process_log_round_trips", "leave_the_outbox", 4),
    ("unit/node/groups/test_segment_scan", "exactly_the_applied_entries", 20),
    ("unit/node/groups/test_shard_steps", "once_under_faults", 2),
    ("unit/node/groups/test_shard_steps", "reads_are_current", 2),
    ("unit/node/runtime/test_peer_round_trips", "exactly_their_messages", 6),
    ("unit/node/runtime/test_peer_round_trips", "narrow_link", 6),
    ("unit/node/test_time_to_answer", "before_a_default_client", 12),
    ("unit/node/txn/test_direct_transactions", "random_clients", 2),
    ("unit/node/txn/test_generated_service", "after_a_reshard", 4),
    ("unit/node/txn/test_generated_service", "like_a_short", 3),
    ("unit/node/txn/test_generated_service", "never_falls", 3),
    ("unit/node/txn/test_generated_service", "no_node_spins", 4),
    ("unit/node/txn/test_own_errors", "whatever_error_they_return", 3),
    ("unit/node/txn/test_rotation", "once_and_in_order", 2),
    ("unit/node/txn/test_script_listings", "among_its_own_writes", 5),
    ("unit/node/txn/test_script_listings", "selective_walk_finds", 2),
    ("unit/node/txn/test_shared_batches", "crashes_and_partitions", 4),
    ("unit/node/txn/test_shared_scripts", "come_and_go", 2),
    ("unit/ops/follow/test_changing_catalogue", "random_changes", 2),
    ("unit/protocols/raft/test_idle_groups", "converges_and_quiesces", 20),
    ("unit/protocols/raft/test_random_faults", "under_random_faults", 4),
    ("unit/protocols/raft/test_snapshot_faults", "reordered_and_repeated", 4),
    ("unit/protocols/test_engine_receipts", "verdict_is_never_wrong", 3),
    ("unit/protocols/test_idle_traffic", "only_heartbeats", 6),
    ("unit/replica/logged/test_backlog", "any_two_writes", 5),
    ("unit/server/disk/test_wal_lives", "every_acknowledged_frame", 4),
    ("unit/store/engines/test_engines", "matches_dict_model", 1),
    ("unit/store/engines/test_ingesting", "equal_ordinary_writes", 3),
    ("unit/store/engines/test_packed", "reads_like_a_plain_one", 6),
    ("unit/store/engines/test_view_cursor", "agrees_with_a_dictionary", 4),
    ("unit/store/feed/test_generated_changes", "replay_to_the_state", 8),
    ("unit/store/machine/test_byzantine_machine", "identical_despite_flushes", 4),
    ("unit/store/machine/test_long_read", "unaffected_by_later_writes", 3),
    ("unit/store/machine/test_stored_digest", "random_damage", 4),
    ("unit/store/persistence/test_snapshot_round_trips", "senders_records", 12),
    ("unit/store/sessions/test_merged_sessions", "matches_its_model", 1),
    ("unit/store/sessions/test_once_receipts", "random_retries", 8),
    ("unit/store/state/test_deletions", "flushed_record_agrees", 5),
    ("unit/store/state/test_expired_locks", "in_every_format", 4),
    ("unit/store/state/test_expiry_index", "index_matches_a_set_with", 6),
    ("unit/store/state/test_name_filter", "listings_find_what", 2),
    ("unit/store/state/test_scan_page", "pages_of_a_logged_one", 4),
    ("unit/store/state/test_walk_steps", "are_short_and_find_each_key_once", 4),
    ("unit/store/test_large_writes", "patches_carry_batch_edits", 4),
    ("unit/store/test_large_writes", "results_of_single_edits", 4),
    ("unit/store/test_large_writes", "store_the_same_rows", 4),
    ("unit/store/test_lua_libs", "random_formats", 4),
    ("unit/store/test_partial_copies", "delayed_and_lost_patches", 5),
    ("unit/store/test_round_trips_in_pieces", "blocks_of_a_backlog", 4),
    ("unit/store/test_round_trips_in_pieces", "json_document", 4),
    ("unit/store/test_round_trips_in_pieces", "pages_of_a_feed", 4),
    ("unit/store/test_round_trips_in_pieces", "rebuild_a_string", 4),
    ("unit/store/test_state_machine_model", "TestReplicas", 1),
    ("unit/store/test_state_machine_model", "TestSmallReplicas", 1),
    ("unit/store/values/test_replication", "TestReplicas", 1),
    ("unit/store/values/test_short_paths", "due_entries_are_taken", 4),
    ("unit/store/values/test_tree", "TestTrees", 1),
)
# A run counts as hung after five times this.
LONGEST_RUN_S = 30


def files() -> list[str]:
    return [str(ROOT / SIMULATIONS), *sorted({f"{ROOT}/tests/{file}.py" for file, _, _ in GENERATORS})]


def table(collected: Iterable[str]) -> dict[str, list[str]]:
    """The runs of each generator, given the IDs of the tests in `files`."""
    tests, found = list(collected), defaultdict(list)
    for test in tests:
        if match := re.fullmatch(rf"{SIMULATIONS}::\w+\[(.*)-\d+\]", test):
            found[match[1]].append(test)
    for file, words, count in GENERATORS:
        cases = [test for test in tests if fnmatchcase(test, f"tests/{file}.py::*{words}*")]
        if cases:
            found[f"{Path(file).name.removeprefix('test_')}-{words}"] = cases[:count]
        else:
            print(f"going on without tests/{file}.py, which has no test named *{words}*", flush=True)
    return dict(found)


@cache
def _source_digest() -> str:
    modules = (*SOURCE.glob("simulator/**/*.py"), *ROOT.glob("src/comity_selftest/**/*.py"))
    simulator = {path for path in modules if path.parent.name != "mutants"}
    paths = sorted({*guarding_modules(), *simulator})
    return hashlib.sha256(b"".join(path.read_bytes() for path in paths)).hexdigest()


def _code_digest(test: str) -> str:
    """Covers the modules that guard data, the simulator and the test's own file."""
    return _source_digest() + hashlib.sha256((ROOT / test.partition("::")[0]).read_bytes()).hexdigest()


def saved(folder: Path) -> dict[str, dict]:
    """The latest record of each generator, which may be one of earlier code."""
    records = {path.stem: json.loads(path.read_text()) for path in sorted(folder.glob("*.json"))}
    return {
        name: each | {"runs": [forks.Run(*run) for run in each["runs"]]} for name, each in records.items()
    }


def _run_alone(name: str, test: str) -> tuple[str, forks.Run]:
    """In a shared process, what a run triggers would depend on the caches that earlier ones have filled."""
    return name, forks.run({test: LONGEST_RUN_S}, None)[0]


def knows(record: dict, ids: Iterable[str]) -> bool:
    """Whether the runs of a record have counted the triggers of these mutants."""
    return set(ids) <= set(record.get("mutants", ()))


def measure(
    wanted: dict[str, list[str]], ids: list[str], folder: Path, jobs: int, commit: str, keep: bool = False
) -> tuple[list[forks.Run], list[str]]:
    """Return the wanted runs, which also count the triggers of the mutants `ids`, and their commits.

    A run is not repeated if it has passed on this code or, with `keep`, on any.
    """
    folder.mkdir(parents=True, exist_ok=True)
    records, tasks = saved(folder), []
    for name, tests in wanted.items():
        digest, record = _code_digest(tests[0]), records.get(name, {})
        if "commits" not in record or not knows(record, ids) or not (keep or record["digest"] == digest):
            record = {"digest": digest, "mutants": ids, "commits": {}, "runs": []}
        passed = {run.test: run for run in record["runs"] if run.outcome == "passed"}
        records[name] = record | {"runs": list(passed.values())}
        tasks += [(name, test) for test in tests if test not in passed]
    for number, (name, run) in enumerate(forks.in_parallel(_run_alone, tasks, jobs), 1):
        records[name]["runs"].append(run)
        records[name]["commits"][run.test] = commit
        records[name]["mutants"] = ids
        (folder / f"{name}.new").write_text(json.dumps(records[name]))
        (folder / f"{name}.new").replace(folder / f"{name}.json")
        print(f"{number}/{len(tasks)} {run.cpu_s:5.1f} s {run.outcome} {run.test}", flush=True)
    runs = [
        (name, run) for name, tests in wanted.items() for run in records[name]["runs"] if run.test in tests
    ]
    return [run for _, run in runs], sorted({records[name]["commits"][run.test] for name, run in runs})
