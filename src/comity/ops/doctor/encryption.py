"""Says what encryption at rest protects, which depends on where each node's master key lies."""

from collections.abc import Iterator, Mapping

from comity.node.status.survey import name_nodes
from comity.observe.status import Status
from comity.ops.doctor.findings import FINE, WARNING, Finding

_PROTECTION = {
    "data-disk": "the master key lies in clear text on the data's disk, so a stolen disk or a snapshot of it "
    "reveals the data; only copies of the data directory alone are protected",
    "other-disk": "the master key lies in clear text on another file system, so the data's volume and its "
    "snapshots are protected, but a copy of all the host's disks is not",
    "memory": "the master key's file is in memory, so copies of the disks are protected if its source is a "
    "TPM or lies on another machine",
    "command": "a command supplies the master key, so copies of the disks are protected unless they hold the "
    "key or that command's credentials",
    "env": "the master key comes from the environment, so copies of the disks are protected unless they hold "
    "the file that sets it",
}
_UNKNOWN = "where the master key lies is not reported; the data is protected only if that is another disk"
_REMEDY = (
    "move the key to a TPM, a key service or another disk; see `comity manual operating/encryption-at-rest`"
)


def check_master_keys(statuses: Mapping[int, Status]) -> Iterator[Finding]:
    """Report the protection of the nodes that encrypt their data."""
    places: dict[str, list[int]] = {}
    for node, status in sorted(statuses.items()):
        if status.encrypted:
            places.setdefault(status.master_key or "", []).append(node)
    for place, nodes in places.items():
        text = f"the data files of {name_nodes(nodes)} are encrypted; {_PROTECTION.get(place, _UNKNOWN)}"
        if place == "data-disk" or place not in _PROTECTION:
            yield Finding(WARNING, "encryption", text, _REMEDY if place else "upgrade the nodes to find out")
        else:
            yield Finding(FINE, "encryption", text)
