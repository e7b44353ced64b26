"""Members that reject each other, and may belong to two clusters with the same addresses.

They have different cluster keys, or one knows other data directories than those on which a majority serves.
Nothing that an unauthenticated peer says can be trusted, so no node stops, and the nodes cannot tell which
side has the data that matters. The advice therefore keeps the data of both.
"""

from collections import Counter

from comity.formats.handshake import find_key_conflicts
from comity.node.status.quorum import RUNBOOK
from comity.node.status.survey import Survey, name_nodes
from comity.observe.absence import LOST_DATA

REMEDY = (
    "Keep every data directory: one side may have the only copy of your data. If nodes have started on "
    "empty data directories and formed a new cluster, stop them, then mount their volumes, or run `comity "
    "recover` on the node that has the data. If you have restored or recovered the cluster, stop its old "
    "nodes. If the nodes were only given different keys, start them with the same --cluster-key-file. First "
    f"read {RUNBOOK}."
)


def describe_two_clusters(survey: Survey) -> str:
    """Return which members may belong to different clusters, or "" if nothing suggests that."""
    return _describe_keys(survey) or _describe_directories(survey)


def _describe_keys(survey: Survey) -> str:
    texts = [status.health for status in survey.answers.values()]
    texts += [each.text for view in survey.views.values() for each in view.absences.values()]
    pairs = {frozenset(pair) for text in texts for pair in find_key_conflicts(text)}
    counts = Counter(node for pair in pairs for node in pair)
    if not counts:
        return ""
    node = max(sorted(counts), key=counts.__getitem__)
    others = {other for pair in pairs if node in pair for other in pair - {node}}
    return f"node {node} and {name_nodes(others)} have different cluster keys, so they may be two clusters"


def _describe_directories(survey: Survey) -> str:
    for node, view in sorted(survey.views.items()):
        rejected = {
            peer
            for peer, status in survey.answers.items()
            if status.ready and status.links.get(node) is False
            if (absence := view.absence_of(peer)) and absence.cause == LOST_DATA
        }
        if 2 * len(rejected & survey.voters) > len(survey.voters):
            others = name_nodes(rejected)
            return f"{others} serve without the data that node {node} knows, so they may be two clusters"
    return ""
