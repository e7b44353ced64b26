"""Makes KEYS list the keys of one instant, although it covers several groups.

Each group gives the stamp of its set of keys before and after `ScatterGather` has listed them. If none has
changed, all lists were valid at once (see `validate.lock_free`). Otherwise the groups list their keys again
as a transaction. The lists of groups whose mode or level rules out transactions are kept as they are.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial

from comity.node.clients.command_info import READ
from comity.node.clients.outage import is_outage_error
from comity.node.clients.request import ClientRequest
from comity.node.dispatch.scatter_gather import ScatterGather
from comity.node.dispatch.sub_requests import MERGE_FUNCTION_BY_TIPS, SubRequest
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import read_from_groups
from comity.node.groups.keyed.requests import error_of
from comity.node.runtime.errors import MISROUTED
from comity.node.txn.commit.plans import CommitPlan, Part, readable_state
from comity.node.txn.participants import groups_covered, is_atomic_in
from comity.node.txn.stage import Stage
from comity.node.txn.transaction import Transaction
from comity.node.txn.validate.lock_free import LockFreeReads
from comity.store.scripts.listings import Listing, decode_listed_keys, encode_list_keys

MAX_STAMP_REPLY_BYTES = 1 << 20

Stamps = dict[int, int]
"""The known stamps, by group number."""


@dataclass(eq=False)
class AllKeysRouter(Stage):
    """The route stage of KEYS outside a transaction."""

    scatter_gather: ScatterGather
    lock_free: LockFreeReads

    def submit(self, request: ClientRequest) -> None:
        """Execute a request that the dispatcher has admitted for `ScatterGather`."""
        covered = groups_covered(self, request.connection.database, request.commands[0])
        groups = [group for group in covered if is_atomic_in(self.router, group, request.session.level)]
        if len(groups) < 2 or any(self.admission.rejection(group, write=False) for group in covered):
            self.scatter_gather.submit(request)
            return
        request.begin(READ, self.scatter_gather.number)
        self._read_stamps(request, groups, partial(self._list, request))

    def _read_stamps(
        self, request: ClientRequest, groups: Iterable[GroupHandle], then: Callable[[Stamps], None]
    ) -> None:
        stamps: Stamps = {}
        hardly_any = Listing(b"*", self.context.wall_ms, end=1)
        command = encode_list_keys(MAX_STAMP_REPLY_BYTES, self.context.catalogue_version, hardly_any)

        def store(number: int, replies: list[bytes]) -> None:
            if stamp := decode_listed_keys(replies[0]).stamp:
                stamps[number] = stamp

        def done(errors: list[bytes]) -> None:
            if outages := [error for error in errors if error not in MISROUTED and is_outage_error(error)]:
                self.order.send_plain(request, outages[:1])
            else:
                then(stamps)

        read_from_groups([(group, [command], partial(store, group.number)) for group in groups], done)

    def _list(self, request: ClientRequest, before: Stamps) -> None:
        connection, version = request.connection, self.context.catalogue_version
        connection.finish()
        self.scatter_gather.submit(request, partial(self._on_listed, request, before, version))
        if not connection.outstanding:
            self.clients.on_answered(connection)

    def _on_listed(
        self, request: ClientRequest, before: Stamps, version: int, parts: list[SubRequest]
    ) -> None:
        atomic = [part for part in parts if is_atomic_in(self.router, part.group, request.session.level)]

        def conclude(after: Stamps) -> None:
            if len(atomic) < 2 or (len(after) == len(atomic) and after == before):
                self.order.send_plain(request, [self._merge(request, parts)])
            else:
                self._list_with_locks(request, version, parts, atomic)

        if all(part.group.number in before for part in atomic):
            self._read_stamps(request, [part.group for part in atomic], conclude)
        else:
            conclude({})

    def _list_with_locks(
        self, request: ClientRequest, version: int, parts: list[SubRequest], atomic: list[SubRequest]
    ) -> None:
        def merge(replies: list[bytes]) -> bytes:
            for part, reply in zip(atomic, replies, strict=True):
                part.replies = [reply]
            return error_of(replies, False) or self._merge(request, parts)

        args, listed = request.commands[0], [part.replies.pop() for part in atomic]
        local_keys = sum(state.keys for part in atomic if (state := readable_state(part.group)) is not None)
        listed_keys = sum(int(reply[1 : reply.index(b"\r")]) for reply in listed)
        self.context.timeout_extension.expect_request(max(local_keys, listed_keys), sum(map(len, listed)))
        request.restart_deadline(self.context.now_ns)  # The first listing may have been long.
        txn = Transaction(request, args, is_outstanding=True, is_repeatable=True)
        votes = {
            part.group.number: Part(part.group, [[b"KEYS", args[1]]], [at]) for at, part in enumerate(atomic)
        }
        self.lock_free.lock_when_available(
            CommitPlan(txn, votes, [b""] * len(votes), merge, version, unbatched=True)
        )

    def _merge(self, request: ClientRequest, parts: list[SubRequest]) -> bytes:
        merge = MERGE_FUNCTION_BY_TIPS[frozenset(request.info.command.tips)]
        return merge(request.commands[0], parts, self.router)
