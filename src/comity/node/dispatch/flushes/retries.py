"""Retries of a FLUSHDB or FLUSHALL that has emptied only some of its groups.

A group rejects its part while a transaction locks one of its keys, or while its keys migrate. The retry skips
the groups that are done, because emptying one again would delete what clients have written since. A migration
always moves keys to new groups, so none of the old keys can arrive in a group that is skipped.
"""

from collections.abc import Iterable

from comity.formats.keyspace_names import number_in_name
from comity.node.clients.manager import ClientManager
from comity.node.clients.request import ClientRequest
from comity.node.groups.base import GroupHandle
from comity.node.groups.router import KeyRouter


def remaining_groups(router: KeyRouter, request: ClientRequest) -> list[GroupHandle]:
    """Return the groups that a keyless command covers, without those that its earlier attempts emptied."""
    table, emptied = router.tables[request.connection.database], _emptied_before(request)
    covered = table.groups_covered(request.info, request.commands[0])
    return [group for group in covered if group.number not in emptied]


def spare_newer_databases(router: KeyRouter, request: ClientRequest) -> None:
    """Make a FLUSHALL in CLIENT ONCE skip the databases that were created after its first attempt. Their
    groups have no stored reply, and would take a retry for a new request.
    """
    connection = request.connection
    if connection.recording is not None and (first := connection.recording.first_databases) is not None:
        newer = [
            each.number for each in router.flushed_groups() if number_in_name(each.keyspace_name) not in first
        ]
        connection.skip_on_retry(request.commands[0], _emptied_before(request).union(newer))


def retry_flush(clients: ClientManager, request: ClientRequest, emptied: Iterable[GroupHandle]) -> None:
    """Requeue a flush that may have taken effect in part. `emptied` are the groups that this attempt did."""
    connection, numbers = request.connection, _emptied_before(request).union(each.number for each in emptied)
    connection.skip_on_retry(request.commands[0], numbers)
    clients.requeue_maybe_executed(request, request.commands)


def _emptied_before(request: ClientRequest) -> frozenset[int]:
    earlier = request.connection.partial_flush
    return earlier[1] if earlier is not None and earlier[0] is request.commands[0] else frozenset()
