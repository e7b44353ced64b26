"""The reads of a replica that wait for records from a slow disk. Each then runs on the state of that time."""

from collections.abc import Callable
from functools import partial

from comity.node.clients.request import ClientRequest
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.log import read_ahead
from comity.node.runtime.disk_reads import Fetch
from comity.store.machine.footprint import Footprint
from comity.store.machine.rehearsal import missing_for_long_run, missing_rows

MAX_PIPELINED_COMMANDS = 128
"""The number of commands of a pipeline whose records are fetched together."""

MAX_HELD_RECORDS = 1024
MAX_VIEWS = 2
"""A long read fetches its rows in advance only below these limits, which bound a group's memory."""

Resume = Callable[[ClientRequest, Fetch], None]


class ColdReads:
    """Fetches records for requests, and passes each to `resume`, which may `wait` again."""

    def __init__(self, replica: LogReplicaBase, resume: Resume) -> None:
        self._replica, self._context, self._resume = replica, replica.context, resume
        self.waiting: dict[Fetch, ClientRequest] = {}

    @staticmethod
    def is_exhausted(fetch: Fetch | None) -> bool:
        """Return whether a command has started again so often that it should wait for the disk instead."""
        return fetch is not None and fetch.rounds >= read_ahead.MAX_ROUNDS

    def missing_for_long_read(self, args: list[bytes], fetch: Fetch | None) -> list[bytes]:
        """Return the records to fetch before a command becomes a long read."""
        if not self._context.has_slow_disk or (fetch and fetch.rounds >= 2 * read_ahead.MAX_ROUNDS):
            return []
        state, footprint = self._replica.machine.context, Footprint()
        footprint.add_commands(state, [args])
        has_room = state.rows.view_count < MAX_VIEWS and len(state.rows.reader.hold_counts) < MAX_HELD_RECORDS
        missing = state.missing_records(footprint.keys)
        return missing_for_long_run(state, footprint) if has_room and not missing else missing

    def wait(self, request: ClientRequest, position: int, missed: list[bytes], fetch: Fetch | None) -> None:
        """Fetch what the command at `position` has missed, and what it and the next ones will need."""
        state, commands = self._replica.machine.context, request.commands
        fetch = self._context.disk_reads.fetch(state, fetch)
        if len(commands) > 1 or len(commands[0]) > 2:
            footprint = Footprint()
            footprint.add_commands(state, commands[position : position + MAX_PIPELINED_COMMANDS])
            missed = missed + (state.missing_records(footprint.keys) or missing_rows(state, footprint) or [])
        self.waiting[fetch] = request
        fetch.on_progress = partial(self._replica.deadlines.on_progress, request.arrived_ns)
        fetch.start(missed, partial(self._on_fetched, fetch))

    def _on_fetched(self, fetch: Fetch) -> None:
        self._resume(self.waiting.pop(fetch), fetch)
        if fetch not in self.waiting:
            fetch.release()

    def take_all(self) -> list[ClientRequest]:
        """Cancel all fetches, and return their requests."""
        waiting, self.waiting = self.waiting, {}
        for fetch in waiting:
            fetch.release()
        return list(waiting.values())
