"""Runs a replica's long reads on other threads, while the event loop serves the other clients.

A read takes effect when its view is taken, so nothing that happens later can make its reply wrong. The I/O
driver shares the time among the clients that have long reads; see `LongTask`.
"""

from functools import partial

import msgspec

from comity.node.clients.command_info import LOCAL
from comity.node.clients.manager import ClientManager
from comity.node.clients.request import ClientRequest
from comity.node.groups.local import LogReplicaBase
from comity.node.runtime.errors import OVERLOADED
from comity.node.runtime.turn import LongTask
from comity.store.machine.long_read import LongRead


def deliver_first(clients: ClientManager, request: ClientRequest, replies: list[bytes]) -> None:
    """Answer the first commands of a request, and remove them from it. At least one must remain."""
    if replies:
        answered, request.commands = request.commands[: len(replies)], request.commands[len(replies) :]
        request.count -= len(replies)
        clients.deliver([msgspec.structs.replace(request, commands=answered, count=len(replies))], replies)
        info = clients.command_index.by_name.get(request.commands[0][0].upper(), request.info)
        if info.kind != LOCAL:  # The read path would take that for WATCH.
            request.info = info


def start_long_read(
    replica: LogReplicaBase, clients: ClientManager, request: ClientRequest, replies: list[bytes]
) -> None:
    """Continue an outstanding request whose first commands have `replies`, and whose next one is long. The
    commands after that one are dispatched again once it is answered.
    """
    context = replica.context
    args, later = request.commands[len(replies)], request.commands[len(replies) + 1 :]
    read = replica.machine.begin_long_read(args, request.protocol)
    if later:
        clients.requeue_rest(request, later)
    deliver_first(clients, request, replies)
    request.commands, request.count = [args], 1
    if request.is_pinned and not request.is_part:
        context.timeout_extension.begin_wait(request)  # Or else the proxying node would give up.

    def is_unwanted() -> bool:
        return read.is_cancelled or request.is_unwanted

    task = LongTask(partial(read.run, is_unwanted), request.origin.client_id, read.first_bytes, is_unwanted)
    context.offload(task, partial(_finish, replica, clients, request, read))
    context.on_fast_path, context.dirty_groups[replica.key] = False, None


def _finish(replica: LogReplicaBase, clients: ClientManager, request: ClientRequest, read: LongRead) -> None:
    replica.context.timeout_extension.end_wait(request)
    replica.machine.end_long_read(read)
    if read.reply is None and request.is_unwanted and not request.is_abandoned:
        clients.deliver_error([request], OVERLOADED)  # This ends the command that the read is a part of.
        return
    if read.reply is None:
        clients.requeue([request])
        return
    request.check_freshness(
        lambda: replica.installing_snapshot or not read.is_current(replica.machine.context)
    )
    clients.deliver([request], [read.reply])
