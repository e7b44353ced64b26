"""A real Prometheus with default settings watches a healthy cluster for ten minutes.

`pytest --scrape-interval 6` runs the same in one minute: it shortens the scrape and evaluation intervals, and
every duration in the rules and queries, by the same factor.
"""

import json
import math
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from tests.support.monitoring_files import RULES_FILE, grafana_queries, seconds
from tests.support.waiting import until

from comity.chaos import network
from comity.chaos.cluster import Cluster
from comity.node.runtime.alert_rules import RULES
from comity.server.http_client import open_url

pytestmark = [
    pytest.mark.soak,
    pytest.mark.skipif(shutil.which("prometheus") is None, reason="no prometheus is installed"),
]

DEFAULT_INTERVAL_S = 60
SCRAPES = 10
CONTROL_RULES = {"groups": [{"name": "control", "rules": [{"alert": "Control", "expr": "vector(1)"}]}]}
"""An alert that always fires, to show that the test would see one."""


class Prometheus:
    """A client for the HTTP API of a Prometheus server."""

    def __init__(self, address: str) -> None:
        self.address = address

    def get(self, path: str, **parameters: object) -> Any:
        with open_url(f"http://{self.address}/api/v1/{path}?{urlencode(parameters)}", None, {}, 30) as reply:
            return json.load(reply)["data"]

    def query(self, expression: str, label: str) -> dict[str, float]:
        """Return the current values of an expression, by the value of one label."""
        result = self.get("query", query=expression)["result"]
        return {each["metric"].get(label, ""): float(each["value"][1]) for each in result}

    def is_ready(self) -> bool:
        try:
            return bool(self.query("vector(1)", ""))
        except OSError:
            return False


def scaled(text: str, interval_s: int) -> str:
    """Shorten the ranges and `for` clauses in rules or a query as much as the scrape interval."""
    if interval_s == DEFAULT_INTERVAL_S:
        return text
    return re.sub(
        r"(\[|for: )(\d+[sm])\b",
        lambda found: f"{found[1]}{1000 * seconds(found[2]) * interval_s // DEFAULT_INTERVAL_S}ms",
        text,
    )


@contextmanager
def running_prometheus(folder: Path, targets: list[str], interval_s: int) -> Iterator[Prometheus]:
    """Run Prometheus with the documented configuration. It also scrapes itself, as most installations do."""
    address = f"127.0.0.1:{network.free_ports(1)[0]}"
    (folder / "rules.yml").write_text(scaled(RULES_FILE.read_text(), interval_s))
    (folder / "control.yml").write_text(json.dumps(CONTROL_RULES))
    config: dict[str, Any] = {
        "rule_files": ["rules.yml", "control.yml"],
        "scrape_configs": [
            {"job_name": "comity", "static_configs": [{"targets": targets}]},
            {"job_name": "prometheus", "static_configs": [{"targets": [address]}]},
        ],
    }
    if interval_s != DEFAULT_INTERVAL_S:
        config["global"] = dict.fromkeys(("scrape_interval", "evaluation_interval"), f"{interval_s}s")
    (folder / "prometheus.yml").write_text(json.dumps(config))
    command = [
        "prometheus",
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'data'}",
        f"--web.listen-address={address}",
    ]
    with (folder / "prometheus.log").open("w") as log, subprocess.Popen(command, stderr=log) as process:
        try:
            server = Prometheus(address)
            until(f"Prometheus is ready; see {log.name}", server.is_ready)
            yield server
        finally:
            process.kill()


def send_light_traffic(cluster: Cluster, duration_s: float) -> None:
    """Send up to 30 commands a second, spread over all nodes and two keyspaces."""
    with ExitStack() as stack:
        clients = [stack.enter_context(node.client(30.0)) for node in cluster.nodes]
        end_s, turn = time.monotonic() + duration_s, 0
        while time.monotonic() < end_s:
            turn += 1
            client, key = clients[turn % 3], f"orders:{turn % 100}"
            client.set(key, turn)
            assert client.get(key) == b"%d" % turn
            client.incr("visits")
            time.sleep(0.1)


def test_healthy_cluster_raises_no_alert_and_fills_every_panel(
    request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    interval_s = request.config.getoption("--scrape-interval") or DEFAULT_INTERVAL_S
    with Cluster(3) as cluster:
        cluster.start()
        cluster.change("KEYSPACE", "CREATE", "orders", "SHARDS", "2")
        targets = [endpoint.admin_address for endpoint in cluster.endpoints]
        with running_prometheus(tmp_path, targets, interval_s) as prometheus:
            until("Prometheus knows its targets", lambda: prometheus.get("targets")["activeTargets"])
            send_light_traffic(cluster, SCRAPES * interval_s)

            # `ALERTS` has a sample for every evaluation in which an alert was pending or firing.
            alerts = prometheus.query("sum by (alertname) (count_over_time(ALERTS[1h]))", "alertname")
            # The first scrape and the first evaluation after it can each come a whole interval late.
            assert alerts.pop("Control") >= SCRAPES - 2
            assert alerts == {}
            (group,) = [each for each in prometheus.get("rules")["groups"] if each["name"] == "comity"]
            assert group["interval"] == interval_s
            assert [rule["health"] for rule in group["rules"]] == ["ok"] * len(RULES)
            assert prometheus.query("sum(prometheus_rule_evaluation_failures_total)", "") == {"": 0}
            scrapes = prometheus.query("sum_over_time(up{job='comity'}[1h])", "instance")
            assert scrapes.keys() == set(targets)
            assert min(scrapes.values()) >= SCRAPES - 1

            # Without traffic, these panels would show only their line at 0.
            commands = {"set", "get"}
            needed = {"Throughput": commands, "Latency, p99": commands}
            now_s = time.time()
            for title, query in grafana_queries().items():
                result = prometheus.get(
                    "query_range",
                    query=scaled(query, interval_s),
                    start=int(now_s) - 5 * interval_s,
                    end=int(now_s),
                    step=interval_s,
                )["result"]
                complete = [
                    each["metric"]
                    for each in result
                    if sum(math.isfinite(float(value)) for _, value in each["values"]) == 6
                ]
                assert complete, f"{title} has no line without gaps: {result}"
                assert {each.get("command") for each in complete} >= needed.get(title, set()), title
                instances = {each["instance"] for each in complete if "instance" in each}
                assert instances in (set(), set(targets)), title
