"""Divides a node's limits on logs and expiry indexes between its groups, by what each one holds."""

from collections.abc import Collection, Sequence

from comity.node.groups.local import Replica
from comity.node.runtime.config import TAILS_DIVISOR, NodeLimits
from comity.replica.core import SharedBuffer
from comity.replica.logged.core import LoggedCore


def share_logs(replicas: Collection[Replica], bounds: NodeLimits) -> None:
    """Limit the entries that the groups keep in memory for replicas that are behind."""
    divide(bounds.retained_log_bytes, [log for each in replicas for log in each.core.shared_buffers()])
    for each in replicas:
        if isinstance(each.core, LoggedCore):
            each.core.log.tail_bytes = bounds.retained_log_bytes // TAILS_DIVISOR // len(replicas)


def share_expiry_indexes(replicas: Collection[Replica], bounds: NodeLimits) -> None:
    """Limit the expiry times that leaderless groups keep in memory."""
    divide(bounds.key_tracking_bytes, [index for each in replicas if (index := each.expiry_index)])


def divide(total_bytes: int, buffers: Sequence[SharedBuffer]) -> None:
    """Give all buffers the highest share with which they fit into the total at their present sizes. So the
    large ones get what the small ones leave (max-min fairness).
    """
    share_bytes = total_bytes
    for position, size in enumerate(sorted([buffer.size_bytes for buffer in buffers])):
        share_bytes = total_bytes // (len(buffers) - position)
        if size >= share_bytes:
            break
        total_bytes -= size
    for buffer in buffers:
        buffer.share_bytes = share_bytes
