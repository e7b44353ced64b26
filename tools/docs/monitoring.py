"""Generate the Prometheus rules, the Grafana dashboard, and the reference pages for alerts and metrics.

python tools/docs/monitoring.py            # write the files
python tools/docs/monitoring.py --check    # exit with 1 if a file is out of date
"""

import json
import re
import sys
import textwrap
from pathlib import Path
from typing import Any

from comity.etcd.metrics import Readings
from comity.node.assemble import DriverHooks
from comity.node.host import Host
from comity.node.runtime.alert_rules import RULES
from comity.node.runtime.config import HostConfig
from comity.node.status.alert_manager import NO_LEADER_ALERT
from comity.node.status.cluster import Resources
from comity.node.storage.wal import WriteAheadLog
from comity.observe.metrics import describe_families, describe_metrics
from comity.protocols import load
from comity.replica import Member
from comity.store.engines.memory import MemoryEngine

HERE = Path(__file__).resolve().parents[2] / "docs" / "monitoring"
PAGE = HERE.parent / "reference" / "alerts.md"
METRICS = HERE.parent / "reference" / "metrics.md"
ABOVE, BELOW = "|---|---|---|---|\n", "\n## Suggested alerts"
"""The text immediately before and after the rows of the metrics table."""
FRONTS = "\n## etcd fronts"
RULES_FILE = HERE / "prometheus-rules.yml"
GRAFANA = HERE / "grafana.json"
MIN_STEP = "1m"
"""Prometheus's default scrape interval. Grafana assumes 15 s unless a query has a minimum step, and makes
`$__rate_interval` at least four times as long.
"""


def rate(selector: str) -> str:
    """Return the PromQL for a counter's rate, over a range that Grafana fits to the chart."""
    return f"rate({selector}[$__rate_interval])"


def or_zero(expression: str, label: str, legend: str) -> str:
    """Extend a query with a line at 0 for the times at which it has no series although nodes are scraped.

    "No data" then always means that monitoring is broken.
    """
    return f"{expression} or on () label_replace(0 * count(comity_ready), '{label}', '{legend}', '', '')"


def p99(histogram: str, label: str) -> str:
    """Return the PromQL for the 99th percentile of a histogram, by `label`."""
    return f"histogram_quantile(0.99, sum by ({label}, le) ({rate(f'{histogram}_bucket')}))"


PANELS = (
    (
        "Throughput",
        or_zero(f"sum by (command) ({rate('comity_commands_total')})", "command", "no commands"),
        "{{command}}",
        "ops",
    ),
    (
        "Latency, p99",
        or_zero(f"{p99('comity_request_duration_seconds', 'command')} >= 0", "command", "no commands"),
        "{{command}}",
        "s",
    ),
    (
        "Error rate",
        or_zero(f"sum by (error) ({rate('comity_errors_total')}) > 0", "error", "no errors"),
        "{{error}}",
        "ops",
    ),
    (
        "WAL fsync latency, p99",
        or_zero(f"{p99('comity_journal_sync_seconds', 'instance')} >= 0", "instance", "no writes"),
        "{{instance}}",
        "s",
    ),
    # Other programs export the `process_` metrics too.
    ("CPU utilization", rate("process_cpu_seconds_total{job='comity'}"), "{{instance}}", "percentunit"),
    ("Memory", "process_resident_memory_bytes{job='comity'}", "{{instance}}", "bytes"),
    ("Free disk space", "comity_disk_free_bytes / comity_disk_bytes", "{{instance}}", "percentunit"),
    ("Clients", "comity_connected_clients", "{{instance}}", "short"),
    (
        "Guarantees verified",
        or_zero("min by (keyspace) (comity_promise_holds)", "keyspace", "no probe is running"),
        "{{keyspace}}",
        "short",
    ),
    ("Shards led per node", "sum by (instance) (comity_leads)", "{{instance}}", "short"),
)


def page() -> str:
    """Return the alerts page, with each alert's meaning and remedy."""
    lines = [
        "# Alerts",
        "This page lists the built-in alerts. The leader of the metadata group evaluates them every five "
        "seconds and sends notifications to the URLs in `comity-alert-to`. An alert resolves 30 seconds "
        "after its condition ends. To disable alerts, list them in `comity-alerts-off`. For setup, see "
        "[Monitoring](../operating/monitoring.md#alerts).",
    ]
    for rule in RULES:
        delay = f"Fires after {rule.pending_s} s." if rule.pending_s else "Fires immediately."
        lines += [f"## {rule.name}", f"{rule.summary} {delay}", rule.remedy]
    lines += [
        f"## {NO_LEADER_ALERT}",
        "A node has had no metadata group leader for 30 s. Each node sends this notification itself.",
        "Usually too many nodes are down or cannot reach each other. Restart them or repair the network. "
        "Until then, you cannot create or change keyspaces.",
    ]
    wrapped = (textwrap.fill(each, 120, break_long_words=False, break_on_hyphens=False) for each in lines)
    return "\n\n".join(wrapped) + "\n"


def metrics() -> str:
    """Return the metrics page, with a table of the metrics that a node exports."""
    config = HostConfig(node=1, members=(Member(1, ""),))
    hooks = DriverHooks(resources=lambda: Resources(certificate_ends_s=1))
    host = Host(config, WriteAheadLog.recover([]), MemoryEngine(), load(), 1, hooks=hooks)
    before, _, rest = METRICS.read_text().partition(ABOVE)
    between, _, after = rest.partition(FRONTS)[2].partition(ABOVE)
    node_rows, front_rows = (
        rows(describe_metrics(host)),
        rows(describe_families(Readings({}, {}, {}).collect())),
    )
    return "".join(
        (before, ABOVE, node_rows, FRONTS, between, ABOVE, front_rows, BELOW, after.partition(BELOW)[2])
    )


def rows(metrics: list[tuple[str, str, tuple[str, ...], str]]) -> str:
    """Return the rows of a table of metrics."""
    return "".join(
        f"| `{name}` | {kind} | {', '.join(f'`{label}`' for label in labels)} | {text} |\n"
        for name, kind, labels, text in metrics
    )


def prometheus() -> str:
    """Return the built-in alerts as a Prometheus rules file."""
    lines = [
        "# Generated by tools/docs/monitoring.py from the built-in alert rules.",
        "groups:",
        "  - name: comity",
        "    rules:",
    ]
    for rule in RULES:
        words = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", f"{rule.summary} {rule.remedy}")
        name = "".join(part.capitalize() for part in rule.name.split("-"))
        lines += [
            f"      - alert: Comity{name}",
            f"        expr: {json.dumps(rule.expression)}",
            f"        for: {rule.pending_s}s",
            "        annotations:",
            f"          summary: {json.dumps(words)}",
        ]
    return "\n".join(lines) + "\n"


def grafana() -> str:
    """Return the Grafana dashboard as importable JSON."""
    source = {"type": "prometheus", "uid": "${source}"}
    panels: list[dict[str, Any]] = [
        {
            "id": number + 1,
            "type": "timeseries",
            "title": title,
            "interval": MIN_STEP,
            "datasource": source,
            "gridPos": {"h": 8, "w": 12, "x": 12 * (number % 2), "y": 8 * (number // 2)},
            "fieldConfig": {"defaults": {"unit": unit, "min": 0}, "overrides": []},
            "targets": [
                {
                    "refId": "A",
                    "datasource": source,
                    "expr": expression,
                    "legendFormat": legend,
                    "interval": MIN_STEP,
                }
            ],
        }
        for number, (title, expression, legend, unit) in enumerate(PANELS)
    ]
    dashboard = {
        "title": "comity",
        "uid": "comity",
        "schemaVersion": 39,
        "refresh": "10s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": [{"name": "source", "type": "datasource", "query": "prometheus"}]},
        "panels": panels,
    }
    return json.dumps(dashboard, indent=2) + "\n"


def main() -> int:
    """Write the files, or compare them."""
    wanted = {PAGE: page(), METRICS: metrics(), RULES_FILE: prometheus(), GRAFANA: grafana()}
    if "--check" not in sys.argv:
        for path, text in wanted.items():
            path.write_text(text)
        return 0
    stale = [path for path, text in wanted.items() if not path.exists() or path.read_text() != text]
    print(f"out of date: {', '.join(path.name for path in stale)}" if stale else "up to date")
    return 1 if stale else 0


if __name__ == "__main__":
    sys.exit(main())
