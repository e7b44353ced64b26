"""The tests of redis-py and fakeredis that are known to fail, as patterns of their names with the reasons."""

from __future__ import annotations

DIFFERENCES = (
    (
        r"::test_(not_require_full_coverage_cluster_down_error|cluster_replicate|cluster_links)\b",
        "The `CLUSTER` commands only describe the slots and nodes",
    ),
    (
        r"::test_(execute_command_node_flag_replicas|cluster_scan|readonly_pipeline_(from|with))",
        "A node that owns slots is not also listed as a replica",
    ),
)
