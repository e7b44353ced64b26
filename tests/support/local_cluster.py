"""The command line and free ports for `comity up`."""

import sys

from comity.chaos.ports import reserve_block
from comity.ops.local.cluster import CLUSTER_PORT, FRONT_PORT, SENTINEL_PORTS
from comity.ops.local.data_dir import PORTS

COMITY = [sys.executable, "-m", "comity"]


def free_base(nodes: int = 5) -> int:
    """Reserve every port that `comity up` can give to this many nodes, and return the base port."""
    kinds = (*PORTS, CLUSTER_PORT, *SENTINEL_PORTS, FRONT_PORT)
    return reserve_block([offset + node for _, offset in kinds for node in range(nodes)])
