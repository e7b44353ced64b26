"""Rejects a node that is too old for the tools, which would misread its replies."""

from comity.formats.versions import FLOOR
from comity.observe.status import Status
from comity.ops.errors import CommandError


class OldServerError(CommandError):
    """A node's release precedes the previous one."""


def require_supported(status: Status) -> Status:
    """Return a node's status, or raise `OldServerError`. An upgrade that is not finalized is no obstacle."""
    if status.newest_format < FLOOR:
        raise OldServerError(
            f"node {status.node} runs comity {status.version}, which is too old for this command; use the "
            "`comity` of that release, or upgrade the cluster "
            "(see `comity manual reference/earlier-releases`)",
            2,  # For `diff` and `probe`, 1 is a verdict on the data.
        )
    return status
