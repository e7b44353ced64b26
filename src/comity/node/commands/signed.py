"""Signed commands for Byzantine keyspaces.

They need no login: the signature authorizes them, whereas ACL users are defined by the metadata group, which
is not Byzantine fault tolerant.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import msgspec

from comity.formats import resp
from comity.node.auth.write_gate import is_write
from comity.node.clients.command_info import LOG
from comity.node.clients.connection import NO_GROUP, Connection
from comity.node.clients.request import ClientRequest
from comity.node.dispatch.local import CLIENT_FLAGS, Commands, NodeCommand
from comity.node.groups.log.byzantine import ByzantineReplica
from comity.node.groups.log.signed_requests import INVALID_SIGNATURE_REPLY, batch_of
from comity.protocols.byzantine.charter import amended
from comity.protocols.byzantine.client import COMMAND, REQUEST
from comity.protocols.byzantine.mempool import is_allowed
from comity.protocols.byzantine.messages import AMENDMENT, ORDER, decode_or_none
from comity.store.compat.arguments import arity_error
from comity.store.errors import CommandError


@dataclass(eq=False)
class SignedCommands(Commands):
    """The handlers for clients' signed requests and for amendments to a charter, which is the operator-signed
    list of a Byzantine keyspace's replicas and clients.
    """

    byzantine_replicas: Sequence[ByzantineReplica]

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("COMITY.SIGNED keyspace order", 3, f"{CLIENT_FLAGS} no_auth", self._signed, "comity",
                "7.0.0", "Execute a signed request in a Byzantine keyspace, and return a signed reply"),
            NodeCommand("COMITY.CHARTER keyspace [amendment]", -2, f"{CLIENT_FLAGS} no_auth", self._charter,
                "comity", "7.0.0",
                "Return a Byzantine replica's status as JSON, or submit a signed charter amendment"),
        )  # fmt: skip

    def _find_replica(self, name: bytes) -> ByzantineReplica:
        for log in self.byzantine_replicas:
            if log.name.encode() == name:
                return log
        raise CommandError(b"ERR this node has no charter of that name: start it with --charters")

    def _signed(self, connection: Connection, args: list[bytes]) -> bytes | None:
        """Handle COMITY.SIGNED keyspace request: verify a client's signed request and submit it."""
        log, request = self._find_replica(args[1]), decode_or_none(REQUEST, args[2])
        if request is None or request.kind != ORDER or not is_allowed(log.core.roster.charter, request):
            return INVALID_SIGNATURE_REPLY
        if rejection := self.admission.rejection(log, write=False):
            return rejection
        reason = self.admission.access.gate.reason(connection)
        if reason and (batch := batch_of(request)) is not None and any(map(is_write, batch.commands)):
            return resp.error(reason)
        connection.add_outstanding(LOG, NO_GROUP)
        info = self.admission.command_index.by_name[COMMAND]
        log.signed_requests.submit(
            ClientRequest(connection, log, info, LOG, "", [args], self.context.now_ns), request
        )
        return None

    def _charter(self, connection: Connection, args: list[bytes]) -> bytes:
        """Handle COMITY.CHARTER keyspace [amendment]: return the replica's status. First submit the
        amendment, if one is given and no earlier one from this node is pending.
        """
        if len(args) > 3:
            raise arity_error(args[0])
        log = self._find_replica(args[1])
        core = log.core
        is_pending = any(each.kind == AMENDMENT for each in core.mempool.queues.get(core.node, {}).values())
        if len(args) == 3 and not is_pending:
            following = amended(core.roster.charter, args[2])
            if not core.roster.can_read(following):
                return resp.error(f"ERR this node cannot read format {following.format}: upgrade it")
            if following is core.roster.charter:
                return resp.error(
                    f"ERR the amendment must be charter version {core.roster.charter.version + 1}, signed "
                    "by the operator"
                )
            core.submit_signed(AMENDMENT, args[2])
            self.context.wake(log.key)
        return resp.bulk(msgspec.json.encode(core.status()))
