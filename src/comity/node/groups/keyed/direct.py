"""The short path through a leaderless replica, for the commands that `DirectDispatch` submits.

Each such request is one valid command on one key, so it needs no splitting, ordering or merging of replies.
It is recorded like any other request, so timeouts, errors and large replies can take the general path.
"""

from functools import partial
from operator import itemgetter

from comity.keyspaces.command_support import rejection
from comity.node.clients.command_info import LOG, CommandInfo
from comity.node.clients.request import ClientRequest
from comity.node.groups.keyed.interface import DirectReplica
from comity.node.groups.keyed.requests import KeyedRequest, KeyedSubRequest
from comity.replica import LINEARIZABLE, Answered, KeyOperation, Outcome
from comity.store.crdt.semantics import COPYING_COMMANDS
from comity.store.leaderless.semantics import MAX_KEY_BYTES

PADDING_COMMANDS = frozenset({"setrange", "setbit"})
"""The commands that can create a large value from short arguments."""

_key = itemgetter(1)


class DirectOperations:
    """Starts single-key commands in bulk, and delivers the replies of one turn together."""

    def __init__(self, group: DirectReplica) -> None:
        self.group = group
        self.context = group.context
        self.answered: list[ClientRequest] = []
        """The requests that the core has answered in this turn. `replies` has the reply to each."""
        self.replies: list[bytes] = []

    def accepts(self, info: CommandInfo, commands: list[list[bytes]]) -> bool:
        """Return whether these small commands, which have the same name and length, each have one key and
        would pass `KeyedReplica.check_command`.
        """
        flags, length = info.command.flags, len(commands[0])
        if (
            not (info.single_key or (length == 2 and "per_key" in flags))
            or info.name in PADDING_COMMANDS
            or max(map(len, map(_key, commands))) > MAX_KEY_BYTES
        ):
            return False
        if "basic" in flags and length <= 3:
            return True
        return not any(map(partial(rejection, self.group.protocol, LINEARIZABLE, info.command), commands))

    def submit(self, requests: list[ClientRequest]) -> None:
        """Start accepted commands that have the same name, RESP version and consistency level."""
        group, context, first = self.group, self.context, requests[0]
        info, level, protocol = first.info, first.level, first.protocol
        writes = "write" in info.command.flags
        must_check = group.access_tracker is not None or context.clock_unchecked or group.jobs.disk_is_behind
        must_check = must_check or group.jobs.pacer.is_active
        max_output_bytes = 0 if must_check or group.throttle.allowances else group.bounds.register_bytes
        if info.command.name in COPYING_COMMANDS and any(each.is_from_tool for each in requests):
            max_output_bytes = 0  # Only the general path makes a `CopyPayload`.
        number, min_token, next_id = group.number, group.min_read_token(), context.next_request_id
        payload, execute, on_outcome = group.semantics.payload, group.core.execute, self._on_outcome
        for request in requests:
            session = request.session
            (args,) = request.commands
            key = args[1]
            request.output_bytes = stored_bytes = group.accessed_bytes(key, info, args)
            if context.keyed_output_bytes >= max_output_bytes or request.trace is not None:
                request.validated.append((info, args, [key]))
                group.submit(request)
                continue
            request.begin(LOG, number)
            request.size = size = sum(map(len, args))
            group.submitted_commands += 1
            group.waiting_bytes += size
            context.keyed_output_bytes += stored_bytes + size
            read_quorum, write_quorum = quorums = session.read_quorum, session.write_quorum
            owner = KeyedRequest(next_id(), request, quorums, [b""], 1, True)
            group.pending_requests[owner.number] = owner
            operation_id = next_id()
            owner.in_flight[operation_id] = part = KeyedSubRequest(owner, 0, key, args, writes)
            if writes:
                session.written[number, group.keyspace_name, write_quorum] = request.arrived_ns
                if part.may_create_key():
                    group.last_write = operation_id
            group.core_callbacks[operation_id] = partial(on_outcome, operation_id, part)
            operation = KeyOperation(
                key=key,
                payload=payload(protocol, [args], key),
                writes=writes,
                level=level,
                token=session.tokens.get(number) or min_token,
                read_quorum=read_quorum,
                write_quorum=write_quorum,
            )
            execute(context.now_ns, operation_id, operation)

    def _on_outcome(self, operation_id: int, part: KeyedSubRequest, outcome: Outcome) -> None:
        """Release the request's resources, and keep its reply for `deliver`."""
        group = self.group
        if not isinstance(outcome, Answered) or len(outcome.reply) > group.large_reply_threshold:
            group.on_outcome(operation_id, part, outcome)
            return
        owner = part.batch
        request = owner.client_request
        del owner.in_flight[operation_id], group.pending_requests[owner.number]
        if outcome.token:
            group.extend_session(request.session, outcome.token)
        group.waiting_bytes -= request.size
        self.context.keyed_output_bytes -= request.output_bytes + request.size
        self.answered.append(request)
        self.replies.append(outcome.reply)

    def deliver(self) -> None:
        """Deliver the replies of this turn."""
        group, requests, replies = self.group, self.answered, self.replies
        self.answered, self.replies = [], []
        if group.waiting_for_capacity:
            self.context.dirty_groups[group.key] = None
        group.deadlines.on_progress(requests[0].arrived_ns)
        group.clients.deliver(requests, replies)
