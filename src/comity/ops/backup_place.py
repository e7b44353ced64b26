"""The warning of `comity deploy` and `comity doctor` for a backup that would be lost together with a node."""

from collections.abc import Sequence
from typing import NamedTuple

from comity.node.runtime import container_advice
from comity.node.status.survey import Report, Survey, name_nodes

_ON_HOSTS = (
    "move it to a host without a node with `comity deploy install --backup-host HOST --package WHEEL`, or "
    "to a bucket with `comity backup stop && comity deploy install --backup s3://BUCKET/PREFIX "
    "--backup-env FILE`"
)
_BY_HAND = "if you started it yourself, run `comity backup stop`, and start it on another machine or a bucket"
_IN_CONTAINERS = f"set BACKUP_URL to a bucket, as in {container_advice.MANUAL}"


class Weakness(NamedTuple):
    """What is weak about a backup's place, and how to move it."""

    text: str
    remedy: str


def find_weakness(reports: Sequence[Report]) -> Weakness | None:
    """Return the warning for a backup on a disk of a node's machine."""
    survey = Survey(reports)
    backups = [each.backup for each in survey.measured.values() if each.backup and each.backup.target]
    newest = min(backups, key=lambda each: each.age_ms, default=None)
    if newest is None or not newest.disk_machine:
        return None
    beside = [node for node, view in survey.views.items() if view.machine_id == newest.disk_machine]
    if not (nodes := [node for node in beside if node not in survey.gateways]):
        return None
    text = (
        f"the backup in {newest.target} is on the machine of {name_nodes(nodes)}, and would be lost with it"
    )
    return Weakness(
        text, _IN_CONTAINERS if survey.views[nodes[0]].in_container else f"{_ON_HOSTS}; {_BY_HAND}"
    )
