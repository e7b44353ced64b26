"""Applies the rule of `comity.ops.settled` to clusters that have no `settle` method.

A node is given as a function that sends its arguments to that node as a command, and returns the reply.
"""

import json

from comity.ops.settled import unsettled_reasons


def _status(execute):
    return json.loads(execute("COMITY.STATUS"))


def is_settled(*nodes):
    """Return whether the nodes are settled. Other members are taken to be down."""
    return not unsettled_reasons({status["node"]: status for status in map(_status, nodes)})


def has_finished(execute, *keyspaces):
    """Return whether one node knows of no unfinished change to these keyspaces.

    This is for a cluster that never settles as a whole, because faults and other changes continue.
    """
    status = _status(execute)
    changes = status["catalogue"]["changes"]
    catalogue = {"changes": {name: changes[name] for name in keyspaces if name in changes}}
    return not unsettled_reasons({status["node"]: {"ready": True, "catalogue": catalogue}})


def run_until_settled(cluster, step_ms=50, within_ms=120_000):
    """Advance an in-memory cluster until its running nodes are settled."""
    for _ in range(within_ms // step_ms):
        reasons = unsettled_reasons({node: host.status() for node, host in cluster.hosts.items()})
        if not reasons:
            return
        cluster.run(step_ms)
    raise AssertionError(f"not settled within {within_ms} ms: {'; '.join(reasons)}")
