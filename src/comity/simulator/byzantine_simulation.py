"""Simulation of a Byzantine keyspace. The attackers never stop, and only honest replicas are checked."""

from typing import Any

import msgspec
from msgspec.structs import replace

from comity.formats.versions import SUPPORTED
from comity.keyspaces import catalogue as definition
from comity.keyspaces.catalogue import Catalogue, GroupSpec
from comity.node.groups.log.byzantine import ByzantineReplica
from comity.node.host import Host
from comity.protocols.byzantine.messages import AMENDMENT
from comity.replica import RemoveMember, SeededRng, TransferLeadership, View
from comity.simulator.byzantine.charters import signing_key_of
from comity.simulator.errors import ViolationFound
from comity.simulator.faults.mixed_versions import UPGRADE_FAULTS
from comity.simulator.runtime.process import Process
from comity.simulator.settings import Case, Client, Fault, Operation
from comity.simulator.sim_profiles import NAME
from comity.simulator.simulation import STEP_NS, Simulation
from comity.simulator.workloads.bft_clients import SimulatedBftClient
from comity.simulator.workloads.clients import PLAIN_COMMANDS, SimulatedClient
from comity.units import DAY_MS

BFT_CLIENT_KINDS = frozenset({*PLAIN_COMMANDS, "pair", "both", "ttl"})
"""The operation kinds that BFT clients support."""
BYZANTINE_FAULTS = ("amend", "usurp")
"""Fault kinds of Byzantine runs (charter amendment, metadata takeover), kept if the faults are
regenerated.
"""


def as_byzantine_case(case: Case, usurped: bool) -> Case:
    """Adapt a case to a Byzantine keyspace, and add a charter amendment to its faults.

    Rolling upgrades are removed, and so is disk corruption, which would add a faulty replica. Every fourth
    client becomes a BFT client. If `usurped`, a Byzantine node takes over the metadata group. It can then
    lock out ordinary clients, so all clients become BFT clients.
    """
    stream = SeededRng(case.seed, "siege")
    clients = tuple(
        Client(number=each.number, node=each.node, doubts=True) if usurped or each.number % 4 == 1 else each
        for each in case.clients
    )

    def ordered(operation: Operation) -> Operation:
        """Adapt an operation to a BFT client: it is not pipelined, and an unsupported kind becomes a get."""
        if operation.kind not in BFT_CLIENT_KINDS:
            operation = replace(operation, kind="get", key=f"{NAME}:register{operation.at_ms % 4}")
        return replace(operation, pipelined=False)

    faults = [fault for fault in case.faults if fault.kind not in ("rot", *UPGRADE_FAULTS)]
    faults.append(Fault(at_ms=stream.below(case.duration_ms), kind="amend"))
    if usurped:
        faults.append(
            Fault(at_ms=0, kind="usurp", nodes=case.liars[:1], amount=stream.below(len(METADATA_ATTACKS)))
        )
    return replace(
        case,
        settings=replace(case.settings, misdirect=0.0, earlier=(), replicas=0),
        faults=tuple(faults),
        clients=clients,
        operations=tuple(ordered(each) if clients[each.client].doubts else each for each in case.operations),
    )


class ByzantineSimulation(Simulation):
    """A simulation in which every node is a replica of one Byzantine keyspace."""

    takeover_pending = False
    """Whether an attack on the metadata group has yet to take effect."""

    def client(self, plan: Client) -> SimulatedClient:
        """Create a BFT client or an ordinary one, as `plan` says. Clients that the case does not list, such
        as the one that reads all keys at the end, are BFT clients.
        """
        stock = plan in self.case.clients and not plan.doubts
        return (
            super().client(plan) if stock else SimulatedBftClient(self.cluster, plan, self.collection_checker)
        )

    def _prepare(self) -> None:
        vars(self.nemesis).update(_amend=self._amend, _usurp=self._usurp)

    def _honest_replicas(self) -> dict[int, ByzantineReplica]:
        """Return the replicas of the honest nodes that are running."""
        hosts = {node: self.cluster.processes[node].host for node in self.cluster.honest_nodes}
        return {
            node: host.byzantine_replicas[0]
            for node, host in hosts.items()
            if host is not None and not host.config.is_stopped_for_repair
        }

    def _amend(self, fault: Fault) -> None:
        """Amend the charter as the operator would: add a client, and raise the format to the newest."""
        for node, log in list(self._honest_replicas().items())[:1]:
            charter, process = log.core.roster.charter, self.cluster.processes[node]
            following = replace(
                charter.in_format(SUPPORTED.newest),
                version=charter.version + 1,
                clients={**charter.clients, "new": bytes(32)},
            )
            data = msgspec.json.encode(following.signed(signing_key_of("operator")))
            process.deliver(process.generation, log.core.submit_signed, AMENDMENT, data)

    def _usurp(self, fault: Fault) -> None:
        """Make a Byzantine node lead the metadata group, and repeat its attack until an honest node is
        affected.
        """
        honest = [self.cluster.processes[node] for node in self.cluster.honest_nodes]
        self.takeover_pending = not any(map(_is_affected, honest))
        if not self.takeover_pending:
            return
        self.world.after(STEP_NS, self._usurp, fault)
        leader = self.cluster.leader()
        if leader is None or (host := leader.host) is None:
            return
        if leader.number != fault.nodes[0]:
            leader.deliver(
                leader.generation, host.administer, "default", TransferLeadership(fault.nodes[0]), _ignore
            )
        elif host.metadata_group.ready:
            leader.deliver(leader.generation, METADATA_ATTACKS[fault.amount], host)

    def _restore_members(self) -> bool:
        return False

    def _convergence_blocker(self) -> str | None:
        logs = self._honest_replicas()
        for node, log in logs.items():
            if accused := log.core.block_store.double_votes.keys() - set(self.case.liars):
                raise ViolationFound(
                    "double-vote", f"honest node {min(accused)} signed conflicting votes", node
                )
            if log.machine.stamp_ms > log.context.wall_ms + DAY_MS:
                raise ViolationFound("time", "keys expire more than a day early", node)
        if waiting := sum(
            len(client.queued_operations) + len(client.in_flight) for client in self.clients.values()
        ):
            return f"{waiting} operations have no reply"
        if self.takeover_pending:
            return "the Byzantine node's change to the metadata group has not been applied"
        applied = {log.machine.applied for log in logs.values()}
        if len(applied) != 1 or len(logs) < len(self.cluster.honest_nodes):
            return f"{len(logs)} honest replicas are at applied indexes {sorted(applied)}"
        if len({log.machine.digest() for log in logs.values()}) != 1:
            raise ViolationFound("digest", f"honest replicas differ at height {applied.pop()}")
        return None


def _is_affected(process: Process) -> bool:
    """Return True if an attack on the metadata group has taken effect on this node."""
    host = process.host
    if process.byzantine_only or host is None:
        return process.byzantine_only
    return (
        bool(host.metadata_group.catalogue.users)
        or len(host.metadata_group.members.voters) < process.case.nodes
    )


def _lock_out_users(host: Host, **fields: Any) -> None:
    catalogue: Catalogue = replace(host.metadata_group.catalogue, **fields)
    users = {b"default": b"off", b"liar": b"on nopass ~* &* +@all"}
    host.metadata_group.propose(definition.with_users(catalogue, users), _ignore)


def _claim_keyspace_name(host: Host, number: int) -> None:
    """Propose a keyspace with the Byzantine one's name and group `number`; on a later call, drop it."""
    if host.metadata_group.catalogue.numbers:
        _lock_out_users(host, keyspaces={})
        return
    own = (host.context.node,)
    group = GroupSpec(
        name=NAME,
        number=number,
        replication="raft",
        level="linearizable",
        nodes=own,
        replicas=1,
        initial_nodes=own,
        view=View(1, own),
    )
    host.metadata_group.propose(
        replace(host.metadata_group.catalogue, keyspaces={NAME: group}, numbers=1), _ignore
    )


def _remove_other_member(host: Host) -> None:
    other = next(node for node in host.metadata_group.members.voters if node != host.context.node)
    host.default.administer(RemoveMember(other), _ignore)


def _ignore(outcome: object) -> None:
    """Discard the outcome of an attack, which is retried until it takes effect."""


METADATA_ATTACKS = (
    lambda host: _lock_out_users(
        host, settings={f"maxmemory:{NAME}": "1", f"maxmemory-policy:{NAME}": "allkeys-random"}
    ),
    lambda host: _claim_keyspace_name(host, definition.FIRST_GROUP_ID),
    lambda host: _claim_keyspace_name(host, host.byzantine_replicas[0].number),
    lambda host: _lock_out_users(host, format=99),
    _remove_other_member,
)
"""Attacks by a Byzantine metadata leader: lock out all users and enable eviction; create and drop a keyspace
with the Byzantine keyspace's name, or also its group number; set an unsupported format; or remove a member.
"""
