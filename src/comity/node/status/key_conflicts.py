"""Members that reject each other's cluster key, and so may belong to two clusters with the same addresses.

Nothing that an unauthenticated peer says can be trusted, so no node stops, and the nodes cannot tell which
side has the data that matters. The advice therefore keeps the data of both.
"""

from __future__ import annotations

from collections import Counter

from comity.formats.handshake import find_key_conflicts
from comity.node.status.quorum import RUNBOOK
from comity.node.status.survey import Survey, name_nodes

REMEDY = (
    "Keep every data directory: one side may have the only copy of your data. If a majority has started on "
    "empty data directories, it has formed a new cluster: stop it, then mount its volumes, or run `comity "
    "recover` on the node that has the data. If you have restored or recovered the cluster, stop its old "
    "nodes. If the nodes were only given different keys, start them with the same --cluster-key-file. First "
    f"read {RUNBOOK}."
)


def describe_key_conflict(survey: Survey) -> str:
    """Return which members reject each other's key, or "" if none has reported that."""
    texts = [status.get("health", "") for status in survey.answers.values()]
    texts += [each["text"] for view in survey.views.values() for each in view.get("absences", {}).values()]
    pairs = {frozenset(pair) for text in texts for pair in find_key_conflicts(text)}
    counts = Counter(node for pair in pairs for node in pair)
    if not counts:
        return ""
    node = max(sorted(counts), key=counts.__getitem__)
    others = {other for pair in pairs if node in pair for other in pair - {node}}
    return f"node {node} and {name_nodes(others)} have different cluster keys, so they may be two clusters"
