"""The members of a running cluster and their hosts, as a task finds them."""

from dataclasses import dataclass

from comity.ops.deploy.checks import check_directory, check_host
from comity.ops.deploy.deployment import Deployment, Node
from comity.ops.deploy.plan import refuse
from comity.ops.hosts.nodes import all_hosts
from comity.ops.rebuild.cluster_state import REBUILD_ID_STEP, ClusterState


@dataclass(frozen=True)
class Survey:
    """A cluster that has a leader. Some of its nodes may be down."""

    deployment: Deployment
    state: ClusterState
    members: list[Node]
    """The servers. Whatever this class says of members leaves out the `gateways`, unless it names them."""
    gateways: list[Node]

    @classmethod
    def of(cls, deployment: Deployment) -> Survey:
        """Query the cluster, and check the host of each healthy node. Raises `CommandError`."""
        state = deployment.cluster.state()
        nodes = deployment.members(state)
        servers = [each for each in nodes if not each.is_gateway]
        survey = cls(deployment, state, servers, [each for each in nodes if each.is_gateway])
        check_directory(deployment, survey.healthy)
        for node in survey.healthy:
            check_host(deployment, node)
        return survey

    @property
    def down(self) -> set[int]:
        """The members that are not healthy."""
        return {each.id for each in self.members if not self.state.is_healthy(each.id)}

    @property
    def excused(self) -> set[int]:
        """The nodes that no step waits for: the members that are down, and all gateways."""
        return self.down | {each.id for each in self.gateways}

    @property
    def healthy(self) -> list[Node]:
        """The members that respond and are linked to the leader."""
        return [each for each in self.members if self.state.is_healthy(each.id)]

    @property
    def manageable(self) -> list[Node]:
        """The members that are installed on a host that admits a login."""
        deployment = self.deployment
        return [
            each
            for each in self.members
            if deployment.can_reach(each)
            and deployment.is_ours((found := deployment.facts(each).node).authority)
            and found.installed_id == str(each.id)
        ]

    @property
    def versions(self) -> set[str]:
        """The releases that the members run."""
        seen = (self.state.responding.get(each.id) for each in self.members)
        return {each.status.version for each in seen if each and each.status}

    @property
    def data_bytes(self) -> int:
        """The size of the largest healthy node's data, which a new node must expect."""
        return max((self.deployment.facts(each).node.data_bytes for each in self.healthy), default=0)

    def on(self, address: str) -> list[Node]:
        """Return the members at an address, oldest first."""
        return [each for each in self.members if each.address.lower() == address.lower()]

    def gateways_on(self, address: str) -> list[Node]:
        """Return the gateways at an address."""
        return [each for each in self.gateways if each.address.lower() == address.lower()]

    def in_place_of(self, node: Node) -> list[Node]:
        """Return the members in a node's place, oldest first. There are several during a rebuild."""
        return [each for each in self.members if each.place == node.place]

    def beside(self, node: Node) -> list[Node]:
        """Return `node`, and the newest member or else former member in each other place on its host."""
        known = [self.deployment.node_at(*each) for each in all_hosts(self.deployment.pki).items()]
        newest = {
            each.instance: each for each in (*known, *self.members, node) if each.address == node.address
        }
        return [newest[instance] for instance in sorted(newest)]

    def named(self, node: int) -> Node:
        """Return the gateway or newest member that has or had this ID, or else the newest former one."""
        if gateway := next((each for each in self.gateways if each.id == node), None):
            return gateway
        known = all_hosts(self.deployment.pki) | {each.id: each.address for each in self.members}
        if node not in known:
            listed = ", ".join(str(each.id) for each in (*self.members, *self.gateways))
            refuse(f"there is no node {node}; the members are {listed}", 2)
        lineage = [n for n, at in known.items() if at == known[node] and (n - node) % REBUILD_ID_STEP == 0]
        members = [each.id for each in self.members if each.id in lineage]
        return self.deployment.node_at(max(members or lineage), known[node])
