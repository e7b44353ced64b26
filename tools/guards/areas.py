"""The modules that guard data, and the tests that a sample runs. Each pattern is a glob without `.py`."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SOURCE = ROOT / "src/comity"

MODULES = {
    "Raft": "protocols/raft/* replica/logged/* replica/term_bound node/fast_path/*",
    "Log and recovery": """formats/wal* formats/snapshots node/storage/* store/persistence/*
        server/disk/wal* server/disk/*segment* server/disk/sync_policy server/disk/stored_files
        node/groups/**/segment_* node/groups/disk_jobs node/groups/backlogs""",
    "Deduplication": """store/sessions/* store/machine/batch_dedup store/machine/ticket_records
        store/commands/once_* store/commands/first_attempts store/commands/settlement
        store/commands/session_export node/groups/idempotency node/groups/log/*ticket*
        node/groups/log/forward_filter node/control/session_copy protocols/engine/receipts""",
    "Transactions": """node/txn/* node/txn/commit/* node/txn/execute/* node/txn/route/* node/txn/validate/*
        store/commands/transactions store/commands/*_phase store/machine/lock_checks
        store/state/txn_table store/state/key_versions **/expired_locks""",
    "Migration": """node/control/migration/* keyspaces/migrations store/commands/migration
        store/machine/migration_cursor node/groups/lineage store/commands/patches store/state/key_backlog
        store/values/journal store/bulk/*""",
    "Backup and restore": """backup/* ops/restore/* node/commands/backup/* node/groups/backup_barrier
        node/runtime/backup_buffer""",
    "Backends": """protocols/engine/* node/groups/external/* keyspaces/backends/* server/external/*
        node/groups/processes/*""",
    "Objects' ledger": "blocks/replicated/protocol/*",
    "Log replica": "node/groups/log/* node/groups/copies",
    "State machine": "store/machine/* store/state/* store/payloads/* store/execution store/feed/*",
    "Scripts": "store/scripts/* node/txn/lua/*",
    "Old copies": """node/control/old_copies node/control/acceptance node/control/incarnations
        node/control/identities node/control/gateway_roles node/groups/directory_checks
        node/runtime/own_state""",
    "Library's locks": """blocks/coordination/locks blocks/coordination/election blocks/coordination/turns
        blocks/coordination/deadlines client/lease*""",
    "Storage and repair": """store/engines/* store/values/* node/repair/* server/disk/datadir
        server/disk/repair_files server/disk/start_files""",
    "Routing, flushes": """node/groups/proxy node/groups/router node/groups/routing_table node/groups/factory
        node/control/reconciler node/control/reconfiguration node/control/metadata_group
        node/control/swap_coordinator node/control/write_drain node/dispatch/flushes/*
        node/dispatch/blocking/lost_pops""",
}
# The evidence page names these, which also handle data.
LEFT_OUT = """the commands of the data types, search, the other replication modes, the controller's placement,
the handling of connections and blocked clients, the readers of the change feed, the rest of the client and
the library, and the tools that import, export and follow data"""
# These describe a protocol to users and to the simulator, trace requests, or serve the Byzantine mode.
NOT_GUARDS = ("guarantees", "sim_profiles", "tracing", "byzantine", "byzantine_machine", "signed_requests")

TESTS = """
    papers/* scenarios/**/* unit/protocols/raft/* unit/protocols/*engine* unit/replica/**/*
    unit/node/fast_path/* unit/node/storage/* unit/node/txn/* unit/node/repair/* unit/node/*shutdown
    unit/node/control/migration/* unit/node/control/*attaching unit/node/control/*lost_data*
    unit/node/control/*replica_moves unit/node/control/*member_removal unit/node/control/*disk_stalls
    unit/node/groups/*catch_up unit/node/groups/*commit* unit/node/groups/*proxy* unit/node/groups/*quiescence
    unit/node/groups/*transfers unit/node/groups/*hostile_peers unit/node/groups/*batched_reads
    unit/node/dispatch/*not_executed unit/node/commands/*_wait unit/node/feed/*migrations
    unit/**/*backend* unit/**/*backup* unit/**/*_wal* unit/**/*segment* unit/**/*snapshot*
    unit/**/*retries unit/**/*tickets unit/**/*guard* unit/backup/* unit/cli/*restore*
    unit/ops/*file_swap unit/ops/*undo* unit/server/disk/*sync_policy unit/server/disk/*stored_files
    unit/server/*postgresql* unit/server/*engine* unit/server/disk/*durable* unit/keyspaces/*desired_state
    unit/store/sessions/* unit/store/*transactions unit/store/*state_machine* unit/store/machine/*batches
    unit/blocks/replicated/*copy unit/blocks/replicated/*changed_code unit/blocks/replicated/*waiters
    unit/blocks/replicated/*threaded unit/blocks/replicated/*stored_form
    unit/blocks/replicated/*store_faults unit/node/groups/*confirmations unit/node/groups/*shard_steps
    unit/protocols/test_protocols unit/protocols/primary_backup/*
    releases/*ledger_rules releases/*backend_rows releases/*backup_archives releases/*library_data
    integration/*replicated_objects integration/*undo_after_changes integration/*bucket_faults
    simulation/*per_mode simulation/*generated_findings simulation/*generated_workload
    simulation/*disk_seeds simulation/*raft* simulation/*replicated* simulation/*shortcuts
    simulation/*attachments simulation/*rollbacks simulation/*rewinds
    unit/node/control/*drop* unit/node/control/*keyspace_replies unit/node/*cold_reads
    deployments/*restores deployments/*backup* deployments/*lives deployments/*absences
    integration/*backup_connections integration/*restore_beside* integration/*restore_destinations
    integration/*undo_scope unit/ops/deploy/restore/* unit/ops/follow/*standby unit/ops/follow/*catalogue
    unit/blocks/replicated/*interruptions unit/blocks/replicated/*limits unit/blocks/replicated/*stored_values
    unit/keyspaces/*overlapping* unit/node/control/*keyspace* unit/node/control/*format*
    unit/node/control/*session_copy unit/node/commands/*swapdb unit/node/clients/*outage
    unit/node/dispatch/*database* unit/node/dispatch/flushes/*database*
    unit/node/dispatch/flushes/*destructive unit/node/dispatch/*multi_shard* unit/node/*/*pipeline_order
    unit/node/groups/*backlogs unit/server/*etcd* unit/store/machine/*dedup unit/store/*expiry_validation
    unit/store/*partial_copies unit/store/machine/* unit/store/state/* unit/store/engines/*
    unit/store/values/* unit/store/feed/* unit/store/bulk/* unit/store/*script* unit/store/*lua*
    unit/store/*fast_calls unit/store/*expiry unit/store/*deletions unit/store/*large_writes
    unit/store/test_scan unit/store/*_reads unit/node/groups/*scheduling unit/node/groups/*eviction*
    unit/node/groups/*expiry_timer unit/node/groups/*gathering unit/node/groups/*large_batches
    unit/node/groups/*linger unit/node/groups/*waves unit/node/groups/*timeouts
    unit/node/groups/*returning_shards unit/node/groups/*routing_table unit/node/groups/*timed_reads
    unit/node/groups/*entry_formats unit/node/groups/*background_indexing unit/node/feed/*scripts
    unit/node/**/*abandoned_history unit/node/dispatch/flushes/* unit/node/control/*old_copies*
    unit/node/control/*acceptance unit/node/groups/*round_trips unit/node/control/*gateway_roles
    unit/node/control/*metadata_conflicts unit/blocks/coordination/* unit/client/*lease*
    unit/server/disk/*datadir unit/server/disk/*_files simulation/*coordination_seeds simulation/*repairs
    unit/client/*fencing_tokens unit/client/*etcd_recipes
"""
MARKERS = "not processes and not mutants"
# Tests that plant bugs, inspect code or compare traces can fail although the behaviour is correct.
NOT_EVIDENCE = re.compile(
    r"::.*(mutant|planted|fails_a_scenario|bytecode|same_trace|same_history|is_deterministic|the_last_release)"
)
OTHER_MODES = re.compile(r"^tests/simulation/.*::.*(chain|primary-backup|paxos|quorum|gossip|byzantine)")


def matching(folder: Path, patterns: str) -> list[Path]:
    return sorted({path for pattern in patterns.split() for path in folder.glob(f"{pattern}.py")})


def guarding_modules() -> dict[Path, str]:
    """Each module, with the first area that lists it."""
    return {
        path: area
        for area, patterns in reversed(MODULES.items())
        for path in matching(SOURCE, patterns)
        if path.stem not in NOT_GUARDS
    }


def related_tests() -> list[str]:
    return [str(path) for path in matching(ROOT / "tests", TESTS) if path.name.startswith("test_")]
