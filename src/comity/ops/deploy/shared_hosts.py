"""What `comity deploy install` adds for several nodes on each host: shards, and how to reach them."""

import shlex
from collections.abc import Sequence
from functools import partial

from comity.keyspaces.catalogue import DEFAULT
from comity.ops.deploy.deployment import Deployment, Node, by_host, failure_among
from comity.ops.deploy.plan import Plan
from comity.ops.errors import CommandError
from comity.parsing.addresses import join_address
from comity.server.pki_dir import ADMIN, ADMIN_PASSWORD_FILE
from comity.server.tls import CA_CERTIFICATE_FILE


def plan_use(plan: Plan, deployment: Deployment, nodes: Sequence[Node], *, is_new: bool) -> None:
    """Plan a shard for each node if the cluster `is_new`. Afterwards, its shards are the operator's."""
    firsts = [each[0] for each in by_host(nodes)]
    if is_new:
        for node in firsts:
            if 0 < (cpus := deployment.facts(node).cpus) < deployment.per_host:
                plan.warnings.append(
                    f"{node.address} has fewer cores ({cpus}) than nodes, which makes the cluster slower"
                )
        replicas = 3 if len(firsts) < 5 else 5  # As many hosts may fail as with one node on each, up to two.
        plan.add(
            f"give database 0 a shard for each node, with replicas on {replicas} hosts",
            partial(_create_shards, deployment, nodes, replicas),
        )
    seeds = ", ".join(join_address(each.address, each.instance.cluster_port) for each in firsts)
    example = ["redis-cli", "-c", "--tls", "--cacert", str(deployment.path / CA_CERTIFICATE_FILE)]
    example += ["-h", firsts[0].address, "-p", str(firsts[0].instance.cluster_port), "--user", ADMIN]
    password = f'REDISCLI_AUTH="$(cat {shlex.quote(str(deployment.path / ADMIN_PASSWORD_FILE))})"'
    plan.result += (
        f"\nto use all nodes, connect a Redis Cluster client with TLS to {seeds}\nit must reach ports "
        f"{deployment.instances[0].cluster_port} to {deployment.instances[-1].cluster_port} on each host; "
        f"for example:\n  {password} {shlex.join(example)}"
    )


def _create_shards(deployment: Deployment, nodes: Sequence[Node], replicas: int) -> None:
    cluster, watch = deployment.cluster, partial(failure_among, nodes)
    cluster.wait_until_settled(watch=watch)
    cluster.wait_for_machines([each.id for each in nodes], watch)

    def pending() -> str:
        try:
            cluster.execute(
                "KEYSPACE", "ALTER", DEFAULT, "SHARDS", str(len(nodes)), "REPLICAS", str(replicas)
            )
        except CommandError as error:
            return str(error)
        return ""

    cluster.wait(pending, watch)
