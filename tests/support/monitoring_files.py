"""The Prometheus rules and the Grafana dashboard that comity ships."""

import json
from pathlib import Path

FOLDER = Path(__file__).parents[2] / "docs" / "monitoring"
RULES_FILE = FOLDER / "prometheus-rules.yml"
GRAFANA_DEFAULT_STEP = "15s"


def seconds(duration: str) -> int:
    """Convert a duration such as `30s` or `4m`."""
    return int(duration[:-1]) * {"s": 1, "m": 60}[duration[-1]]


def grafana_queries() -> dict[str, str]:
    """Return each panel's query by title, with the shortest `$__rate_interval` that Grafana can choose: four
    times the query's minimum step.
    """
    queries = {}
    for panel in json.loads((FOLDER / "grafana.json").read_text())["panels"]:
        (target,) = panel["targets"]
        step_s = seconds(target.get("interval", GRAFANA_DEFAULT_STEP))
        queries[panel["title"]] = target["expr"].replace("$__rate_interval", f"{4 * step_s}s")
    return queries
