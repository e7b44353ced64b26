"""The series that a node exports, as the Prometheus rules and Grafana queries need them."""

import re

import pytest
from tests.support.memory_client import started
from tests.support.memory_cluster import Cluster
from tests.support.monitoring_files import FOLDER, grafana_queries

from comity.node.runtime.alert_rules import RULES, VERDICT_MAX_AGE_S
from comity.node.runtime.messages.core import Verdict
from comity.observe.error_codes import ERROR_CODES
from comity.observe.metrics import render, render_parts


def samples(cluster: Cluster, node: int = 1) -> dict[str, float]:
    lines = [line.rpartition(" ") for line in render(cluster.hosts[node]).splitlines() if line[0] != "#"]
    found = {series: float(value) for series, _, value in lines}
    assert len(found) == len(lines), "a series appears twice"
    return found


def test_series_of_rules_and_panels_exist_before_the_first_command() -> None:
    text = " ".join([*(rule.expression for rule in RULES), *grafana_queries().values()])
    exported = samples(started(1))
    names = {series.partition("{")[0] for series in exported}
    assert set(re.findall(r"\b(?:comity|process)_\w+", text)) - names <= {
        "comity_certificate_ends_seconds",  # It needs TLS.
        *("comity_store_full", "comity_store_used_share"),  # They need an etcd store.
        *("comity_etcd_fronts", "comity_etcd_store_unserved"),  # So do these.
        "comity_promise_holds",  # The panels of these three say why they are empty.
        "comity_commands_total",
        "comity_request_duration_seconds_bucket",
    }
    ((histogram, bound),) = set(re.findall(r"(\w+)\{le='(.*?)'\}", text))
    assert f'{histogram}{{le="{bound}"}}' in exported


def test_error_counters_start_at_zero() -> None:
    page = (FOLDER.parent / "reference" / "public-interfaces.md").read_text()
    assert set(ERROR_CODES) == set(re.findall(r"`(\w+)`", page.split("## Error codes")[1].split("\n\n")[1]))
    cluster = started(1)
    series = ('comity_errors_total{error="WRONGTYPE"}', 'comity_keyspace_errors_total{keyspace="default"}')
    assert [samples(cluster)[each] for each in series] == [0, 0]
    cluster.call(1, ("SET", "a", "1"))
    cluster.call(1, ("LPUSH", "a", "1"))
    assert [samples(cluster)[each] for each in series] == [1, 1]


def test_commands_are_counted_by_keyspace() -> None:
    cluster = started(1)
    assert cluster.call(1, ("KEYSPACE", "CREATE", "orders"), within_ms=2000) == b"+OK\r\n"
    series = 'comity_keyspace_commands_total{keyspace="orders"}'
    before = samples(cluster)[series]
    for _ in range(5):
        cluster.call(1, ("SET", "orders:a", "1"))
        cluster.call(1, ("GET", "orders:a"))
        cluster.call(1, ("GET", "other"))
    assert samples(cluster)[series] == before + 10


@pytest.mark.slow
def test_node_without_a_replica_names_the_keyspace() -> None:
    """`ComityKeyspaceUnserved` relies on this when all replicas are down."""
    cluster = started(3)
    assert cluster.call(1, ("KEYSPACE", "CREATE", "orders", "REPLICAS", "1"), within_ms=2000) == b"+OK\r\n"
    cluster.run(500)
    nodes = [samples(cluster, node) for node in (1, 2, 3)]
    assert sum('comity_served{keyspace="orders"}' in each for each in nodes) == 1
    assert all('comity_database{database="0",keyspace="orders"}' in each for each in nodes)


def test_verdict_of_a_stopped_probe_expires_with_the_built_in_alert() -> None:
    cluster = started(1)
    for name, age_s in (("new", VERDICT_MAX_AGE_S - 10), ("old", VERDICT_MAX_AGE_S + 10)):
        at_s = cluster.wall_ms // 1000 - age_s
        verdict = Verdict(name, "linearizable", holds=False, operations=1, since_s=0, at_s=at_s)
        cluster.hosts[1].cluster_status.record_verdict(verdict)
    holds = {series: value for series, value in samples(cluster).items() if "promise_holds" in series}
    assert holds == {'comity_promise_holds{keyspace="new"}': 0}


def test_parts_are_short_and_repeat_no_header(monkeypatch) -> None:
    def series(text: str) -> list[str]:
        return [line if line[0] == "#" else line.rpartition(" ")[0] for line in text.splitlines()]

    host = started(1).hosts[1]
    whole = render(host)
    monkeypatch.setattr("comity.observe.metrics.SAMPLES_PER_PART", 3)
    parts = list(render_parts(host))
    assert max(part.count(b"\n") for part in parts) == 2 + 3
    assert series(b"".join(parts).decode()) == series(whole)
