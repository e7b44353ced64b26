"""Finds records of request IDs and tickets that nothing needs. A log limits them by number, not by age."""

from collections.abc import Iterator
from operator import attrgetter

from comity.node.groups.log.replica import LogReplica
from comity.node.groups.proxy import GroupProxy
from comity.simulator.runtime.process import Process
from comity.store.limits import ReplicatedLimits
from comity.store.sessions.channels import TICKET_PROTOCOL
from comity.store.sessions.client_sessions import ClientRow
from comity.store.sessions.receipts import Receipt
from comity_selftest.leftovers.stored import host_of, replicas


def _rows(process: Process) -> Iterator[tuple[bytes, ClientRow, ReplicatedLimits]]:
    for replica in replicas(process, LogReplica):
        table = replica.machine.context.clients
        yield from ((name, row, table.limits) for name, row in table.rows.items())


def _own(row: ClientRow) -> list[Receipt]:
    return list(row.receipts.own_receipts.values()) if row.receipts else []


def _tickets(row: ClientRow) -> list[Receipt]:
    return [each for each in _own(row) if each.protocol == TICKET_PROTOCOL]


def old_replies(process: Process) -> Iterator[bytes]:
    """Yield the clients that have more replies than a group keeps, in number or in bytes."""
    for name, row, limits in _rows(process):
        requests = [each for each in row.receipts or () if each.protocol != TICKET_PROTOCOL]
        for count, replies in (
            (len(_own(row)), [each.reply for each in requests]),
            (len(row.answers), [reply for _, reply in row.answers.values()]),
        ):
            size_bytes = sum(len(each or b"") for each in replies)
            if count > limits.client_answers or size_bytes > limits.client_answer_bytes:
                yield name


def replaced_tickets(process: Process) -> list[bytes]:
    """Return the channels that have more than their latest ticket."""
    return [name for name, row, _ in _rows(process) if len(_tickets(row)) > 1]


def abandoned_tickets(process: Process) -> Iterator[bytes]:
    """Yield the channels of the node's proxies that have replies, and will be neither reused nor released."""
    everyone = [each for each in process.environment.network.processes.values() if isinstance(each, Process)]
    stored = {
        name
        for other in everyone
        if other.host is not None
        for name, row, _ in _rows(other)
        if any(each.reply for each in _tickets(row))
    }
    for proxy in host_of(process).router.proxies.values():
        if isinstance(proxy, GroupProxy):
            secret, free, unreleased = attrgetter("_secret", "_used_tickets", "_unreleased")(
                proxy.request_ids
            )
            yield from sorted(name for name in stored - dict(free).keys() - set(unreleased) if secret in name)
