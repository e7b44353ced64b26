"""The states in which features are checked.

A state is a generator. It yields once, when features should write their data, and then brings the cluster
into the state. It leaves `deployment.node` at the node through which the features are checked.
"""

from tests.conformance.deployment import definition


def fresh(deployment, scenario):
    yield
    deployment.node = 2


def altered(deployment, scenario):
    yield
    deployment.change(f"ALTER {deployment.keyspace} {definition(scenario.mode, scenario.shards)}")
    deployment.node = 2


def restarted(deployment, scenario):
    yield
    cluster = deployment.cluster
    nodes = list(cluster.hosts)
    for node in nodes:
        cluster.kill(node)
    for node in nodes:
        cluster.start(node)
    deployment.wait_until_ready()


def was_down(deployment, scenario):
    deployment.cluster.kill(3)
    deployment.cluster.run(3000)  # The other nodes detect the failure, so that no write is indeterminate.
    yield
    deployment.cluster.start(3)
    deployment.wait_until_ready()
    deployment.node = 3


def joined(deployment, scenario):
    yield
    node = deployment.cluster.add_node()
    deployment.change(f"ALTER {deployment.keyspace} REPLICAS 4")
    deployment.node = node


def no_replica(deployment, scenario):
    deployment.change(f"ALTER {deployment.keyspace} NODES 1,2,3")
    yield
    deployment.node = deployment.cluster.add_node()
    deployment.wait_until_ready()


STATES = {
    "fresh": fresh,
    "altered": altered,
    "resharded": altered,
    "restarted": restarted,
    "was-down": was_down,
    "joined": joined,
    "no-replica": no_replica,
}
