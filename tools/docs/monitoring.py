"""Make what other programs need to watch comity, and the page of alerts, from the rules that nodes go by.

python tools/docs/monitoring.py            # what `make docs` runs
python tools/docs/monitoring.py --check    # exit 1 when a file is out of date
"""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from typing import Any

from comity.node import Host, HostConfig, Journal
from comity.node.alerts.alarm import LEADERLESS
from comity.node.alerts.rules import RULES
from comity.node.sight import Resources
from comity.observe.metrics import described
from comity.protocols import load
from comity.replica import Member
from comity.store.engines.memory import MemoryEngine

HERE = Path(__file__).resolve().parents[2] / "docs" / "monitoring"
PAGE = HERE.parent / "reference" / "alerts.md"
METRICS = HERE.parent / "reference" / "metrics.md"
ABOVE, BELOW = "|---|---|---|---|\n", "\nRules for Prometheus are in"
"""What is before and behind the table of metrics."""
RULES_FILE = HERE / "prometheus-rules.yml"
GRAFANA = HERE / "grafana.json"
PANELS = (
    ("Commands a second", "sum by (command) (rate(comity_commands_total[1m]))", "{{command}}", "ops"),
    (
        "Latency, p99",
        "histogram_quantile(0.99, sum by (command, le) (rate(comity_request_duration_seconds_bucket[1m])))",
        "{{command}}",
        "s",
    ),
    ("Errors a second", "sum by (error) (rate(comity_errors_total[1m]))", "{{error}}", "ops"),
    (
        "Writes of the log, p99",
        "histogram_quantile(0.99, sum by (instance, le) (rate(comity_journal_sync_seconds_bucket[1m])))",
        "{{instance}}",
        "s",
    ),
    ("Processor", "rate(process_cpu_seconds_total[1m])", "{{instance}}", "percentunit"),
    ("Memory", "process_resident_memory_bytes", "{{instance}}", "bytes"),
    ("Disk that is free", "comity_disk_free_bytes / comity_disk_bytes", "{{instance}}", "percentunit"),
    ("Clients", "comity_connected_clients", "{{instance}}", "short"),
    ("Promises that hold", "min by (keyspace) (comity_promise_holds)", "{{keyspace}}", "short"),
    ("Who leads how much", "sum by (instance) (comity_leads)", "{{instance}}", "short"),
)


def page() -> str:
    """What each alert means, and what to do."""
    lines = [
        "# Alerts",
        "",
        "Whoever leads the cluster looks at all nodes every five seconds. What is wrong for long enough is "
        "an alert: on the",
        "dashboard, and told once to whom `CONFIG SET comity-alert-to` names. So is its end. `CONFIG SET "
        "comity-alerts-off`",
        "has those that it names be left alone. [How to set it up](../operating/monitoring.md#be-told).",
        "",
    ]
    for rule in RULES:
        patience = f"After {rule.patience_s} s." if rule.patience_s else "At once."
        lines += [f"## {rule.name}", "", f"{rule.summary} {patience}", "", rule.remedy, ""]
    lines += [
        f"## {LEADERLESS}",
        "",
        "A node has heard of no leader of the control group for 30 s. Each node tells this by itself.",
        "",
        "Most often too many nodes are away, or cannot reach each other: bring them back. Until then "
        "keyspaces go on as",
        "they are, and nothing about them can be changed.",
    ]
    return "\n".join(lines) + "\n"


def metrics() -> str:
    """The page of metrics, with the table as nodes have them."""
    host = Host(HostConfig(node=1, members=(Member(1, ""),)), Journal.recover([]), MemoryEngine(), load(), 1)
    host.sights.resources = lambda: Resources(certificate_ends_s=1)
    rows = [
        f"| `{name}` | {kind} | {', '.join(f'`{label}`' for label in labels)} | {text} |"
        for name, kind, labels, text in described(host)
    ]
    before, _, rest = METRICS.read_text().partition(ABOVE)
    return before + ABOVE + "\n".join(rows) + "\n" + BELOW + rest.partition(BELOW)[2]


def prometheus() -> str:
    """The same rules for Prometheus."""
    lines = [
        "# Made by `make docs` from the rules that nodes go by.",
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
            f"        for: {rule.patience_s}s",
            "        annotations:",
            f"          summary: {json.dumps(words)}",
        ]
    return "\n".join(lines) + "\n"


def grafana() -> str:
    """A dashboard to be imported."""
    source = {"type": "prometheus", "uid": "${source}"}
    panels: list[dict[str, Any]] = [
        {
            "id": number + 1,
            "type": "timeseries",
            "title": title,
            "datasource": source,
            "gridPos": {"h": 8, "w": 12, "x": 12 * (number % 2), "y": 8 * (number // 2)},
            "fieldConfig": {"defaults": {"unit": unit, "min": 0}, "overrides": []},
            "targets": [{"refId": "A", "datasource": source, "expr": expression, "legendFormat": legend}],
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
