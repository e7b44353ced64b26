"""Direct dispatch: passes the commands of many clients to a replica or proxy, bypassing their queues.

Most input is one keyed command from a client that has nothing outstanding and uses no feature that changes
how it is dispatched or answered (see `Connection.is_plain`). Such commands are collected into lists of
similar ones (see `_Alike`), and each list is checked, counted and submitted once. Only ACLs are checked per
command. A whole small transaction goes the same way; see `txn.route.direct`. A script skips the queue too,
and goes to the executor that `Dispatcher` would choose.

This path never rejects a command and never makes one wait. It leaves every such decision to `Dispatcher`, by
declining the command before it has changed anything.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping
from operator import attrgetter, itemgetter

from comity.formats.requests import SINGLE_BYTES, parse_single
from comity.node.clients.command_info import LOG, READ, CommandInfo
from comity.node.clients.connection import Connection
from comity.node.clients.manager import READ_BYTES_PER_TURN
from comity.node.clients.own_traffic import note_request_id
from comity.node.clients.plain import become_plain, skip_queue
from comity.node.clients.request import ClientRequest, Executor
from comity.node.dispatch.admission import Admission, is_client_once, request_id_error
from comity.node.dispatch.reply_forecast import ReplyForecast, may_return_values
from comity.node.groups.base import GroupHandle
from comity.node.groups.router import KeyRouter
from comity.replica import LINEARIZABLE
from comity.store.work_commands import WORK_LABELS

Declined = list[tuple[int, list[bytes] | None]]
"""The connections whose input takes the general path, each with its command if that is already parsed."""
SubmitTransactions = Callable[[Mapping[int, bytes], Declined], Declined]
"""Submits the whole transactions among the declined input, and returns the rest."""

_Alike = tuple[GroupHandle, bytes, int, int, str]
"""What commands share if they are checked together: the group, the name, the argument count, the RESP
version and the requested consistency level.
"""
_Arrival = tuple[Connection, list[bytes], int]
"""A command with its connection and its size in bytes."""
_ONCE_WORDS = 4
"""The length of `CLIENT ONCE id sequence`."""
_name, _key = itemgetter(0), itemgetter(1)
_connection, _args, _session_tokens = itemgetter(0), itemgetter(1), attrgetter("session.tokens")


class DirectDispatch:
    """Submits the commands of plain connections straight to their groups."""

    def __init__(
        self,
        admission: Admission,
        router: KeyRouter,
        forecast: ReplyForecast,
        submit_transactions: SubmitTransactions,
        scripts: Executor,
    ) -> None:
        self._scripts = scripts
        self._submit_transactions = submit_transactions
        self.forecast = forecast
        self.admission = admission
        self.router = router
        self.context = admission.context
        self.clients = admission.clients

    def submit(self, chunks: Mapping[int, bytes]) -> Declined:
        """Submit the commands that need no queue from `chunks`, which maps connection numbers to input.
        Return the connections whose input was declined.
        """
        clients = self.clients
        index = clients.command_index
        if (
            clients.pause.until_ns
            or clients.rate_limiter.has_rate_limits
            or self.context.stopping
            or clients.read_bytes >= READ_BYTES_PER_TURN
            or index.format != self.context.format
        ):
            return [(number, None) for number in chunks]
        connections, tables = clients.connections, self.router.tables
        declined: Declined = []
        sorts: dict[_Alike, list[_Arrival]] = defaultdict(list)
        for number, data, connection in zip(
            chunks, chunks.values(), map(connections.get, chunks), strict=True
        ):
            if (
                connection is None
                or connection.outstanding
                or (args := parse_single(data)) is None
                or not (connection.is_plain or become_plain(connection))
            ):
                declined.append((number, None))
                continue
            group = tables[connection.database].sole_owner or tables[connection.database].route_key(args[1])
            sorts[group, args[0], len(args), connection.protocol, connection.session.level].append(
                (connection, args, len(data))
            )
        for (group, name, length, _, requested), arrivals in sorts.items():
            info = index.by_spelling.get(name) or index.find(name)
            level = requested or group.level
            if (
                info is not None
                and group.takes_direct_commands
                and self._admits(group, info, length, level, arrivals)
            ):
                self._submit_alike(group, info, level, arrivals, declined)
            elif info is not None and info.runs_script and info.min_args <= length <= info.max_args:
                self._submit_scripts(info, arrivals, declined)
            elif info is not None and info.name == "client" and length > _ONCE_WORDS + 1:
                self._submit_once(info, length - _ONCE_WORDS, requested, arrivals, declined)
            else:
                declined += [(connection.number, args) for connection, args, _ in arrivals]
        return declined and self._submit_transactions(chunks, declined)

    def submit_proxied(self, connection: Connection, group: GroupHandle) -> bool:
        """Submit the commands that another node has proxied to a log, and return True, if they are small and
        pass `admit_proxied`.
        """
        commands, count, level = list(connection.queue), len(connection.queue), connection.session.level
        if (
            connection.is_uncounted
            or connection.queue_bytes > count * SINGLE_BYTES
            or (info := self.admit_proxied(connection, group, commands)) is None
        ):
            return False
        request = ClientRequest(
            connection, group, info, info.kind, level, commands, self.context.now_ns, 0, count
        )
        connection.take_all()
        connection.mark_observed()
        connection.on_dequeued(request, count)
        self.submit_admitted(request)
        return True

    def admit_proxied(
        self, connection: Connection, group: GroupHandle, commands: list[list[bytes]]
    ) -> CommandInfo | None:
        """Return the metadata of the first of another node's commands if all read or all write, `group`
        accepts them now, and no feature of this node has to see them.
        """
        clients = self.clients
        index, level = clients.command_index, connection.session.level
        if (
            clients.watches_commands
            or index.format != self.context.format
            or not group.takes_direct_commands
            or group.validates_commands
        ):
            return None
        first: CommandInfo | None = None
        shapes = zip(map(_name, commands), map(len, commands), strict=True)
        for (name, length), args in dict(zip(shapes, commands, strict=True)).items():
            info = index.by_spelling.get(name) or index.find(name)
            if info is None or length < 2 or info.kind != (first := first or info).kind:
                return None
            if not self._admits(group, info, length, level, [(connection, args, 0)] * len(commands)):
                return None
        table = self.router.tables[connection.database]
        owns_all = table.sole_owner is group or set(table.route_keys(list(map(_key, commands)))) == {group}
        return first if owns_all else None

    def submit_admitted(self, request: ClientRequest) -> None:
        """Count and submit commands that have passed `admit_proxied`."""
        count, sampler = request.count, self.clients.sampler
        if len(set(map(_name, request.commands))) == 1:
            request.is_uniform = count > 1
            self.clients.observers.count_direct((request.info,), count)
        else:
            self.clients.observers.count_last(request, count)
        sampler.countdown -= count
        if sampler.countdown <= 0:
            sampler.sample(request)
        request.executor.submit(request)

    def _submit_scripts(self, info: CommandInfo, arrivals: list[_Arrival], declined: Declined) -> None:
        """Pass on the scripts that their users may run. Their executor routes, delays and rejects them."""
        clients, context, tables = self.clients, self.context, self.router.tables
        needs_queue = clients.outage.is_active or clients.watches_commands or context.memory.has_large_data
        context.on_fast_path, now_ns, sampler = False, context.now_ns, clients.sampler
        for connection, args, size in arrivals:
            if (
                needs_queue
                or not tables[connection.database].exists
                or (
                    connection.login.needs_acl_check
                    and not self.admission.is_permitted(connection, info, args)
                )
            ):
                declined.append((connection.number, args))
                continue
            skip_queue(connection, info, now_ns, size)
            request = ClientRequest(connection, self._scripts, info, LOG, "", [args], now_ns)
            info.calls += 1
            sampler.countdown -= 1
            if sampler.countdown <= 0:
                sampler.sample(request)
            self._scripts.submit(request)

    def _submit_once(
        self, info: CommandInfo, length: int, requested: str, arrivals: list[_Arrival], declined: Declined
    ) -> None:
        """Submit each CLIENT ONCE that wraps a command of `length` words which could be submitted itself."""
        admission, tables = self.admission, self.router.tables
        sorts: dict[tuple[GroupHandle, bytes], list[_Arrival]] = defaultdict(list)
        for arrival in arrivals:
            connection, args, _ = arrival
            if is_client_once(args) and request_id_error(args[2], args[3]) is None:
                if not connection.asks_for_errors:
                    note_request_id(connection, args)
                table = tables[connection.database]
                sorts[table.sole_owner or table.route_key(args[5]), args[4]].append(arrival)
            else:
                declined.append((connection.number, args))
        for (group, name), alike in sorts.items():
            inner, level = admission.command_index.find(name), requested or group.level
            if (
                inner is not None
                and group.takes_direct_commands
                and not group.validates_commands
                and self._admits(group, inner, length, level, alike)
                and admission.command_rejection(group, info, level) is None
            ):
                once = admission.command_index.counted_as(info, alike[0][1])
                self._submit_alike(group, once, level, alike, declined)
            else:
                declined += [(connection.number, args) for connection, args, _ in alike]

    def _admits(
        self, group: GroupHandle, info: CommandInfo, length: int, level: str, arrivals: list[_Arrival]
    ) -> bool:
        """Return whether `Dispatcher` would submit each of these commands to `group` now, apart from ACLs."""
        if not (
            info.is_direct
            and (
                info.min_args <= length <= info.max_untimed_args
                or (info.min_args <= length <= info.max_args and not group.clock_lead_ms())
            )
        ):
            return False
        if not (info.single_key or length == 2 or self.router.tables[arrivals[0][0].database].sole_owner):
            return False  # Only the first key has been routed.
        if info.kind != READ and self.context.memory.has_large_data and self._may_need_room(info, arrivals):
            return False
        if group.validates_commands:
            if not group.accepts_all(info, level, list(map(_args, arrivals))):
                return False
        elif (
            info.kind == READ
            and level != LINEARIZABLE
            and (not group.can_read_at_once or any(map(_session_tokens, map(_connection, arrivals))))
        ):
            return False  # These reads may have to wait for the replica.
        return (
            self.admission.command_rejection(group, info, level) is None
            and not group.has_locks
            and (len(arrivals) == 1 or group.has_room_for(len(arrivals)))
        )

    def _may_need_room(self, info: CommandInfo, arrivals: list[_Arrival]) -> bool:
        """Return whether one of these writes of this node's clients may have a large reply."""
        connection, args, _ = arrivals[0]
        if connection.number < 0 or not may_return_values(info, len(args)):
            return False
        return not all(map(self.forecast.may_bypass, map(_connection, arrivals), map(_args, arrivals)))

    def _submit_alike(
        self, group: GroupHandle, info: CommandInfo, level: str, arrivals: list[_Arrival], declined: Declined
    ) -> None:
        """Submit the admitted commands that their users may run, and add the others to `declined`."""
        clients, now_ns, name, kind = self.clients, self.context.now_ns, info.label, info.kind or LOG
        requests = []
        for connection, args, size in arrivals:
            if connection.login.needs_acl_check and not self.admission.is_permitted(connection, info, args):
                declined.append((connection.number, args))
                continue
            connection.last_input_ns = now_ns
            connection.last_command = name
            connection.received_bytes += size
            requests.append(ClientRequest(connection, group, info, kind, level, [args], now_ns, size))
        if not requests:
            return
        if name in WORK_LABELS:
            self.context.work_taken_ns = now_ns
        count, sampler = len(requests), clients.sampler
        info.calls += count  # `Observers.count_direct`, inlined for the cost budget of GET.
        if count < sampler.countdown:
            sampler.countdown -= count
        else:
            sampler.count_down(requests)
        if clients.watches_commands:
            for request in requests:
                clients.observers.show(request, request.commands)
        group.submit_all(requests)
