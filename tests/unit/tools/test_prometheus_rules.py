"""The Prometheus rules and Grafana queries, evaluated by promtool on nodes that are scraped in turn."""

import json
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tests.support.monitoring_files import RULES_FILE, grafana_queries

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        shutil.which("promtool") is None, reason="no promtool is installed (Debian: prometheus)"
    ),
]

Series = dict[str, Callable[[int], float] | float | None]
"""By metric and labels: a constant, a function of the time in seconds, or None for an absent series."""
NODES = ("a", "b", "c")
DURATION_S = 480
SYNCS = "comity_journal_sync_seconds_count"
FAST_SYNCS = "comity_journal_sync_seconds_bucket le='0.1024'"
LOAD_ON_ORDERS = "comity_keyspace_commands_total keyspace='orders'"
LOAD_ON_DEFAULT = "comity_keyspace_commands_total keyspace='default'"
ORDERS_SERVED = "comity_served keyspace='orders'"
HEALTHY: Series = {
    "up": 1,
    "scrape_duration_seconds": 0.01,
    "comity_ready": 1,
    "comity_build_info version='2'": 1,
    "comity_cluster_format": 12,
    "comity_newest_format": 12,
    ORDERS_SERVED: 1,
    "comity_database keyspace='orders' database='0'": 1,
    "comity_leads keyspace='orders'": 0,
    "comity_disk_bytes": 100,
    "comity_disk_free_bytes": 50,
    "comity_certificate_ends_seconds": 9e6,
    "comity_time_seconds": lambda t: t,
    "comity_ineffective_settings": 0,
    "comity_log_ahead_seconds keyspace='orders'": 0,
    "comity_waiting_commands keyspace='orders'": 100,
    "comity_waiting_commands_most": 1000,
    "comity_resent_batches_total": lambda t: t // 15,
    "comity_connected_clients": 1,
    "comity_hottest_key_share": 0,
    "comity_backup_age_seconds": 0,
    "comity_backup_unverified": 0,
    "comity_backup_damaged": 0,
    "comity_backup_outdated": 0,
    "comity_stuck_replicas": 0,
    "comity_standby_lag_seconds": 0,
    "comity_scrub_age_seconds": 500,
    "comity_scrub_period_seconds": 1000,
    "comity_scrub_extended": 0,
    "comity_scrub_findings kind='no-majority'": 0,
    "comity_scrub_findings kind='repair-waits'": 0,
    "comity_processor_lacked_seconds_total": lambda t: 0.1 * t,
    "process_cpu_seconds_total": lambda t: 0.5 * t,
    "process_resident_memory_bytes": 1e8,
    "comity_commands_total command='get'": lambda t: 2 * t,
    "comity_errors_total error='ERR'": 0,
    "comity_request_duration_seconds_bucket command='get' le='0.1024'": lambda t: 2 * t,
    "comity_request_duration_seconds_bucket command='get' le='+Inf'": lambda t: 2 * t,
    LOAD_ON_ORDERS: lambda t: t,
    LOAD_ON_DEFAULT: lambda t: t,
    SYNCS: lambda t: t,
    FAST_SYNCS: lambda t: t,
    "comity_journal_sync_seconds_bucket le='+Inf'": lambda t: t,
}
DOWN: Series = dict.fromkeys(HEALTHY) | {"up": 0, "scrape_duration_seconds": 10}
BUSY: Series = {"comity_processor_lacked_seconds_total": lambda t: 0.4 * t}
SKEWED: Series = {LOAD_ON_ORDERS: lambda t: 9 * t}
UPGRADED: Series = {
    "comity_build_info version='2'": None,
    "comity_build_info version='3'": 1,
    "comity_newest_format": 13,
}
A, ORDERS = "instance='a'", "keyspace='orders'"
STORE_USED, STORE_FULL = f"comity_store_used_share {ORDERS}", f"comity_store_full {ORDERS}"
READ_ONLY: Series = {f"comity_keyspace_writable {ORDERS}": 0}

CASES: dict[str, tuple[Series, Series, dict[str, str]]] = {
    # The changes on node a, the changes on the other nodes, and the labels of each alert that must fire.
    "healthy": ({}, {}, {}),
    "node down": (DOWN, {}, {"NodeAway": A}),
    "lost disk": ({}, {"comity_absent_peers cause='lost-data'": 1}, {"NodeLostData": ""}),
    "blocked port": ({}, {"comity_absent_peers cause='unlinked'": 1}, {"NodeUnlinked": ""}),
    "mixed versions": (UPGRADED, {}, {"VersionsDiffer": ""}),
    "not finalized": (UPGRADED, UPGRADED, {"UpgradeUnfinalized": ""}),
    "not ready": ({"comity_ready": 0, ORDERS_SERVED: 0}, {}, {"NodeNotReady": A}),
    "no leader": ({ORDERS_SERVED: 0}, {ORDERS_SERVED: 0}, {"KeyspaceUnserved": ORDERS}),
    "only replica down": (DOWN, {ORDERS_SERVED: None}, {"NodeAway": A, "KeyspaceUnserved": ORDERS}),
    "only replica not scraped yet": ({ORDERS_SERVED: None}, {ORDERS_SERVED: None}, {}),
    "unreadable": ({f"comity_keyspace_readable {ORDERS}": 0}, {}, {"KeyspaceUnavailable": f"{A},{ORDERS}"}),
    "unwritable": (READ_ONLY, {}, {"KeyspaceUnavailable": f"{A},{ORDERS}"}),
    "read-only on purpose": (READ_ONLY | {"comity_writes_blocked": 1}, READ_ONLY | {"comity_standby": 1}, {}),
    "store nearly full": ({STORE_USED: 0.95, STORE_FULL: 0}, {}, {"StoreFullSoon": ORDERS}),
    "store full": ({STORE_USED: 1, STORE_FULL: 1}, {}, {"StoreFull": ORDERS}),
    "task": ({"comity_task_failing task='scrub'": 1}, {}, {"TaskFailing": A}),
    "cleanup": ({"comity_task_failing task='backend-cleanup'": 1}, {}, {"CleanupFailing": A}),
    "front down": ({f"comity_etcd_fronts {ORDERS} state='down'": 1}, {}, {"EtcdFrontDown": ORDERS}),
    "fronts serve": ({f"comity_etcd_fronts {ORDERS} state='serving'": 2}, {}, {}),
    "no front": ({f"comity_etcd_store_unserved {ORDERS}": 1}, {}, {"EtcdStoreUnserved": ORDERS}),
    "slow disk": ({FAST_SYNCS: lambda t: 0.8 * t}, {}, {"SlowDisk": A}),
    "brief disk stall": ({FAST_SYNCS: lambda t: t - 5 * (t > 200)}, {}, {}),
    "few slow fsyncs of many": ({SYNCS: lambda t: 1000 * t, FAST_SYNCS: lambda t: 999 * t}, {}, {}),
    "stall that only the peers report": (
        DOWN,
        {"comity_disk_stalled stalled_node='1' directory='/data'": 1},
        {"NodeAway": A, "DiskStalled": ""},
    ),
    "disk full": ({"comity_disk_free_bytes": 5}, {}, {"DiskFullSoon": A}),
    "certificate": ({"comity_certificate_ends_seconds": 1000}, {}, {"CertificateEnds": A}),
    "open access": ({"comity_open_access": 1}, {}, {"OpenAccess": ""}),
    "missed revocation": (
        {"comity_users_outdated outdated_node='1'": 0},
        {"comity_users_outdated outdated_node='1'": 1},
        {"UsersOutdated": ""},
    ),
    "violation": ({f"comity_promise_holds {ORDERS}": 0}, {}, {"PromiseBroken": ORDERS}),
    "clock ahead": ({"comity_time_seconds": lambda t: t + 3}, {}, {"ClocksDiffer": A}),
    "clock behind": ({"comity_time_seconds": lambda t: t - 3}, {}, {"ClocksDiffer": A}),
    "clock of Prometheus wrong": (*[{"comity_time_seconds": lambda t: t + 90}] * 2, {}),
    "slow scrape": ({"comity_time_seconds": lambda t: t + 4, "scrape_duration_seconds": 4.1}, {}, {}),
    "setting": ({"comity_ineffective_settings": 1}, {}, {"SettingIneffective": ""}),
    "log clock": ({f"comity_log_ahead_seconds {ORDERS}": 60}, {}, {"LogTimeAhead": ORDERS}),
    "smaller queue full": ({"comity_waiting_commands_most": 110}, {}, {"QueueFullSoon": f"{A},{ORDERS}"}),
    "messages lost": ({"comity_resent_batches_total": lambda t: t}, {}, {"MessagesLost": A}),
    "busy with even load": (BUSY, {}, {}),
    "busy with one shard": (BUSY | {LOAD_ON_DEFAULT: None}, {}, {}),
    "uneven load and another node busy": (SKEWED | {"comity_hottest_key_share": 0.9}, BUSY, {}),
    "hot shard": (BUSY | SKEWED, {}, {"HotShard": f"{A},{ORDERS}"}),
    "hot key": (BUSY | {"comity_hottest_key_share": 0.9}, {}, {"HotKey": A}),
    "one node missed the backup": (
        {"comity_backup_age_seconds": 99},
        {"comity_backup_age_seconds": 1},
        {"BackupMissesNode": A},
    ),
    "backup stops": (*[{"comity_backup_age_seconds": lambda t: max(1, t - 100)}] * 2, {"BackupOld": ""}),
    "backup locked out": ({"comity_backup_locked_out": 1}, {}, {"BackupLockedOut": ""}),
    "backup cannot delete": ({"comity_backup_cleanup_failing": 1}, {}, {"BackupCleanupFailing": ""}),
    "gateway stopped": ({"comity_absent_gateways": 1}, {}, {"GatewayAway": ""}),
    "old backup unknown to one node": ({}, {"comity_backup_age_seconds": 99}, {"BackupOld": ""}),
    "one node missed the follower": (
        {"comity_standby_lag_seconds": 99},
        {"comity_standby_lag_seconds": 1},
        {},
    ),
    "standby behind": ({}, {"comity_standby_lag_seconds": 99}, {"StandbyBehind": ""}),
    "backup unverified": ({"comity_backup_unverified": 1}, {}, {"BackupUnverified": ""}),
    "backup damaged": ({"comity_backup_damaged": 1}, {}, {"BackupDamaged": ""}),
    "backup outdated": ({"comity_backup_outdated": 1}, {}, {"BackupOutdated": ""}),
    "catch-up stuck": ({"comity_stuck_replicas": 1}, {}, {"CatchUpStuck": A}),
    "scrub overdue": ({"comity_scrub_age_seconds": 1001}, {}, {"ScrubOverdue": A}),
    "long scrub advances": ({"comity_scrub_age_seconds": 1001, "comity_scrub_extended": 1}, {}, {}),
    "scrub only on request": ({"comity_scrub_period_seconds": 0}, {}, {}),
    "no majority": (*[{"comity_scrub_findings kind='no-majority'": 1}] * 2, {"ReplicasDiffer": ""}),
    "repair waits": ({}, {"comity_scrub_findings kind='repair-waits'": 1}, {"RepairWaiting": ""}),
    "repair proceeds": ({}, {"comity_scrub_findings kind='repairing'": 1}, {}),
}


def scraped(own: Series, others: Series, interval_s: int) -> dict[str, Any]:
    """Return promtool's input for three nodes whose scrapes are a third of the interval apart. All
    have a sample at time 0, so that the rules never see only a part of the cluster.
    """
    step_s, found = interval_s // 3, []
    for place, node in enumerate(NODES):
        for series, value in (HEALTHY | (others if place else own)).items():
            if value is None:
                continue
            name, *labels = series.split()
            selector = ",".join(["job='comity'", f"instance='{node}'", *labels])
            values = [
                f"{value(t) if callable(value) else value:f}"
                if not t or t % interval_s == place * step_s
                else "_"
                for t in range(0, DURATION_S + 1, step_s)
            ]
            found.append({"series": f"{name}{{{selector}}}", "values": " ".join(values)})
    return {"interval": f"{step_s}s", "input_series": found}


def expect(expression: str, labels: list[str]) -> dict[str, Any]:
    """Return a check that the expression ends with one sample of value 1 for each set of labels."""
    samples = [{"labels": f"{{{each}}}", "value": 1} for each in labels]
    return {"expr": expression, "eval_time": f"{DURATION_S}s", "exp_samples": samples}


def run_promtool(folder: Path, tests: list[dict[str, Any]]) -> None:
    file, rules = folder / "tests.yml", folder / "rules.yml"
    rules.write_text(re.sub(r"for: \d{4,}s", "for: 120s", RULES_FILE.read_text()))  # A case lasts minutes.
    file.write_text(json.dumps({"rule_files": [str(rules)], "evaluation_interval": "1m", "tests": tests}))
    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_rule_has_a_case_that_fires_it() -> None:
    fired = {name for _, _, alerts in CASES.values() for name in alerts}
    assert fired == set(re.findall(r"alert: Comity(\w+)", RULES_FILE.read_text()))


@pytest.mark.parametrize(
    ("interval_s", "cases"), [(60, list(CASES)), (15, ["healthy", "clock ahead", "slow disk", "hot shard"])]
)
def test_each_fault_fires_its_alert_and_no_other_is_ever_pending(
    tmp_path: Path, interval_s: int, cases: list[str]
) -> None:
    tests = []
    for case in cases:
        own, others, alerts = CASES[case]
        wanted = [f"alertname='Comity{name}',{labels}" for name, labels in alerts.items()]
        checks = [
            expect("group by (alertname, instance, keyspace) (ALERTS{alertstate='firing'})", wanted),
            expect("group by (alertname, instance, keyspace) (count_over_time(ALERTS[1h]))", wanted),
        ]
        tests.append({"name": case, **scraped(own, others, interval_s), "promql_expr_test": checks})
    run_promtool(tmp_path, tests)


def test_every_panel_shows_the_nodes_or_says_why_it_is_empty(tmp_path: Path) -> None:
    queries, nodes = grafana_queries(), [f"instance='{node}'" for node in NODES]
    busy = dict.fromkeys(queries, nodes) | {
        "Throughput": ["command='get'"],
        "Latency, p99": ["command='get'"],
        "Error rate": ["error='ERR'"],
        "Guarantees verified": [ORDERS],
    }
    idle = dict.fromkeys(queries, nodes) | {
        "Throughput": ["command='no commands'"],
        "Latency, p99": ["command='no commands'"],
        "Error rate": ["error='no errors'"],
        "WAL fsync latency, p99": ["instance='no writes'"],
        "Guarantees verified": ["keyspace='no probe is running'"],
    }
    events: Series = {
        "comity_errors_total error='ERR'": lambda t: t > 400,
        f"comity_promise_holds {ORDERS}": 1,
    }
    nothing: Series = {name: 0 for name in HEALTHY if "_bucket" in name}
    nothing["comity_commands_total command='get'"] = None
    tests = []
    for changes, lines in ((events, busy), (nothing, idle), (DOWN, {title: [] for title in queries})):
        checks = [
            expect(f"group by (instance, command, error, keyspace) (({query}) >= 0)", lines[title])
            for title, query in queries.items()
        ]
        tests.append({**scraped(changes, changes, 60), "promql_expr_test": checks})
        other_job = "process_resident_memory_bytes{job='other',instance='z'}"
        tests[-1]["input_series"].append({"series": other_job, "values": "1x100"})
    run_promtool(tmp_path, tests)
