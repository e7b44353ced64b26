"""The group of a keyspace that is stored in an external backend."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from comity.formats import resp
from comity.node.clients.command_info import LOG, CommandInfo
from comity.node.clients.manager import ClientManager
from comity.node.clients.request import ClientRequest
from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.external.background import ExpirySweeper, ExternalWatch
from comity.node.groups.external.scan import ExternalScan
from comity.node.groups.keyed.replica import KeyedReplica, rejection_reply
from comity.node.groups.keyed.requests import KeyedRequest, KeyedSubRequest
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import MOVED, OVERLOADED
from comity.protocols.engine.contract import Engine, EngineError, Space
from comity.protocols.engine.core import FENCED, LARGE_VALUE_BYTES, EngineCore
from comity.replica import KeyedProtocol, Outcome, Refused
from comity.store.leaderless.keyed_store import KeyedStore
from comity.store.leaderless.scan import LISTING_OR_COUNTING_COMMANDS
from comity.store.leaderless.semantics import Semantics

Result = TypeVar("Result")

MAX_LISTINGS = 8
"""The maximum number of KEYS, SCAN, DBSIZE and RANDOMKEY commands in progress in one group."""
KEY_MOVED = resp.error("TRYAGAIN this key has just moved: nothing was done; try again")


class ExternalGroup(KeyedReplica):
    """A group whose keys are in an external backend. It reuses the request path of a leaderless replica, but
    stores nothing locally: its protocol core reads and writes the backend.
    """

    core: EngineCore
    takes_direct_commands = False

    def __init__(
        self,
        context: NodeContext,
        clients: ClientManager,
        jobs: StorageJobs,
        number: int,
        name: str,
        protocol: KeyedProtocol,
        core: EngineCore,
        machine: KeyedStore,
        semantics: Semantics,
        *,
        space: str,
    ) -> None:
        super().__init__(context, clients, jobs, number, name, protocol, core, machine, semantics)
        core.attach(self.call_backend, Space(space, 0))
        self.large_reply_threshold = LARGE_VALUE_BYTES // 4
        self.listings: dict[ExternalScan, None] = {}
        """The KEYS, SCAN, DBSIZE and RANDOMKEY commands in progress, as an ordered set."""
        self.sweeper = ExpirySweeper(self, self.core)
        self.watcher = ExternalWatch(self, self.core)

    def call_backend(
        self,
        call: Callable[[Engine], Result],
        done: Callable[[Result], None],
        failed: Callable[[EngineError], None],
    ) -> None:
        """Ask the I/O driver to call the backend, and schedule this group when the result arrives."""
        self.context.call_engine(
            self.core.options.url, call, self._with_turn_scheduled(done), self._with_turn_scheduled(failed)
        )

    def _with_turn_scheduled(self, callback: Callable[[Result], None]) -> Callable[[Result], None]:
        """Wrap a callback so that it also marks this group as having work for the event loop."""

        def on_result(result: Result) -> None:
            callback(result)
            self.context.dirty_groups[self.key] = None

        return on_result

    def set_catalogue_version(self, version: int, *, leaving: bool) -> None:
        """Use the catalogue version as the fencing epoch of later backend calls. `leaving` says that a
        migration is moving the keys out of this group.
        """
        self.core.space, self.core.marks_changed_keys = Space(self.core.space.name, version), leaving

    # -- commands

    def submit(self, request: ClientRequest) -> None:
        """Execute commands. Key listings scan the backend instead of the local store."""
        self.clients.parked.keep_deadline(request)
        if request.info.name not in LISTING_OR_COUNTING_COMMANDS:
            super().submit(request)
        elif len(self.listings) >= MAX_LISTINGS:
            self.clients.reject(request, OVERLOADED)
        else:
            request.begin(LOG, self.number)
            listing = ExternalScan(self.context, self.core, request, self._on_listing_finished)
            self.listings[listing] = None
            listing.begin()

    def _on_listing_finished(self, listing: ExternalScan, answer: bytes) -> None:
        del self.listings[listing]
        if answer is MOVED and listing.request.precedes_others:
            # On MOVED, the proxying node would resend the later commands, which do get executed here.
            answer = KEY_MOVED
        self.clients.deliver([listing.request], [answer])

    def on_outcome(self, request: int, part: KeyedSubRequest, outcome: Outcome) -> None:
        if part.writes:
            self.watcher.on_local_write(part.key)
        super().on_outcome(request, part, outcome)

    def _rejection_reply(self, outcome: Refused, *, late: bool = False) -> bytes:
        return KEY_MOVED if outcome is FENCED else rejection_reply(outcome)

    def _reply(self, owner: KeyedRequest, answers: list[bytes]) -> None:
        """Deliver the replies. Commands at the end of the batch that the backend rejected because their keys
        have migrated are rerouted to the new owner.
        """
        run, done = owner.client_request, len(answers)
        while done and answers[done - 1] is KEY_MOVED and run.finish is None:
            done -= 1
        if run.is_pinned:
            answers[done:] = [KEY_MOVED if run.precedes_others else MOVED] * (len(answers) - done)
        elif done < len(answers):
            if done:  # First, because holding the others may time them out.
                run.count = done
                self.clients.deliver([run], answers[:done])
            self.clients.requeue_rest(run, run.commands[done:], hold=True)
            return
        if answers:
            self.clients.deliver([run], answers)

    def key_size(self, key: bytes) -> int:
        """Return the last observed size of a large value, or 0 for any other key."""
        return self.core.large_value_sizes.get(key, 0)

    def accessed_bytes(self, key: bytes, info: CommandInfo, args: list[bytes]) -> int:
        return self.key_size(key)

    def count_keys(self, limit: int = 0) -> tuple[int | None, bool]:
        """Return an unknown count, because only the backend has the keys."""
        return None, False

    @property
    def observes_changes(self) -> bool:
        """Whether the backend's change feed is working."""
        return self.watcher.reliable

    # -- timers

    def send_pending(self, now_ns: int) -> None:
        """Also run the expiry sweep and poll the backend's change feed."""
        super().send_pending(now_ns)
        self.sweeper.tick()
        self.watcher.tick()

    def deadline_ns(self) -> int:
        return min(super().deadline_ns(), self.sweeper.deadline_ns, self.watcher.deadline_ns)
