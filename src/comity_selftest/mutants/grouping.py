"""Mutants that treat different requests as alike. The lookalike part of the default seeds finds them."""

from collections import defaultdict
from collections.abc import Hashable
from operator import attrgetter
from types import ModuleType
from typing import Any

from comity.node.clients.connection import Connection
from comity.node.clients.request import ClientRequest
from comity.node.dispatch import direct as commands
from comity.node.dispatch.admission import Admission
from comity.node.dispatch.scatter_gather import ScatterGather
from comity.node.groups.base import GroupHandle
from comity.node.groups.log import reads
from comity.node.groups.log.batching import BatchQueue
from comity.node.groups.relay_pool import RelayPool
from comity.node.groups.relay_queues import RelayQueue
from comity.node.txn.commit.plans import CommitPlan
from comity.node.txn.route import direct as transactions
from comity.simulator.mutants.mutation import Mutant, Replacement, always, patched_attributes

COMMAND_KEY = ("group", "name", "length", "protocol", "level")
ONCE_KEY = ("group", "name")
TRANSACTION_KEY = ("database", "protocol", "names", "lengths")
RELAY_KEY = ("queue", "epoch", "protocol", "level")
"""The parts of the keys by which the node groups requests."""
_add, _submit_all, _batch_key = RelayPool.add, BatchQueue.submit_all, CommitPlan.batch_key
_local_reader = ScatterGather._local_reader  # noqa: SLF001 - the mutant wraps it


def _without(key: tuple[Any, ...], at: int) -> tuple[Any, ...]:
    return key[:at] + key[at + 1 :]


def overlooking(module: ModuleType, parts: tuple[str, ...], part: str) -> Replacement:
    """Make the module's groups take in the requests whose key differs only in one part."""
    at = parts.index(part)

    class Groups(defaultdict[Any, Any]):
        def __missing__(self, key: Any) -> Any:
            if isinstance(key, tuple) and len(key) == len(parts):
                for other, members in self.items():
                    if _without(other, at) == _without(key, at):
                        return members
            return super().__missing__(key)

    return module, "defaultdict", Groups


def relay_overlooking(part: str) -> Replacement:
    """The same for the commands that wait for a shared request."""

    def add(self: RelayPool, requests: list[ClientRequest], queue: RelayQueue) -> None:
        _add(self, requests, queue)
        firsts: dict[Hashable, Any] = {}
        for sort in list(self.waiting):
            if (first := firsts.setdefault(_without(sort, RELAY_KEY.index(part)), sort)) != sort:
                self.waiting[first] += self.waiting.pop(sort)

    return RelayPool, "add", add


def trusting_first_user(owner: type) -> Replacement:
    """Check no permissions in a group whose first user needs no check."""
    submit = vars(owner)["_submit_alike"]

    def submit_alike(*arguments: Any) -> None:
        *_, arrivals, _ = arguments
        is_checked = arrivals[0][0].login.needs_acl_check
        with patched_attributes(() if is_checked else ((Admission, "is_permitted", always(True)),)):
            submit(*arguments)

    return owner, "_submit_alike", submit_alike


def join_any_open_batch(self: BatchQueue, requests: list[ClientRequest]) -> None:
    """Add writes to a batch that has begun, whatever its RESP version."""
    builders, own = self.builders, self.builders[requests[0].protocol]
    builders[own.protocol] = next((each for each in builders.values() if each.requests), own)
    _submit_all(self, requests)
    builders[own.protocol] = own


def batch_key_without_protocol(self: CommitPlan) -> Hashable:
    """Batch the transactions that have the same groups."""
    key = _batch_key(self)
    return key and key._replace(kind=self.version)


def first_local_reader(self: ScatterGather, client: Connection, group: GroupHandle) -> Connection | None:
    """Read for all clients with the connection that was made for the first."""
    readers = self._local_readers.items()
    return _local_reader(self, client, group) and next(
        each for key, each in readers if key[0] == group.number
    )


def mixing(place: str, what: str, replacement: Replacement) -> Mutant:
    """Return the mutant in which one of the `PLACES` overlooks a difference."""
    return Mutant(
        name=f"{place}-mixes-{what}",
        wrong=f"{PLACES[place]} are treated as alike, although their {what} differ",
        rule="no reply or effect depends on which requests arrive together",
        replacements=(replacement,),
        workload="lookalikes",
    )


PLACES = {
    "direct-exec": "transactions that arrive whole",
    "direct-dispatch": "single commands",
    "direct-once": "commands inside CLIENT ONCE",
    "shared-request": "proxied commands",
    "read-round": "reads that were confirmed together",
    "write-batch": "writes that wait for the same log",
    "prepare-batch": "transactions across the same shards",
    "local-reader": "reads across shards",
}
MUTANTS: tuple[Mutant, ...] = (
    mixing("direct-exec", "databases", overlooking(transactions, TRANSACTION_KEY, "database")),
    mixing("direct-exec", "protocols", overlooking(transactions, TRANSACTION_KEY, "protocol")),
    mixing("direct-exec", "names", overlooking(transactions, TRANSACTION_KEY, "names")),
    mixing("direct-exec", "lengths", overlooking(transactions, TRANSACTION_KEY, "lengths")),
    mixing("direct-exec", "users", trusting_first_user(transactions.DirectTransactions)),
    mixing("direct-dispatch", "groups", overlooking(commands, COMMAND_KEY, "group")),
    mixing("direct-dispatch", "names", overlooking(commands, COMMAND_KEY, "name")),
    mixing("direct-dispatch", "lengths", overlooking(commands, COMMAND_KEY, "length")),
    mixing("direct-dispatch", "protocols", overlooking(commands, COMMAND_KEY, "protocol")),
    mixing("direct-dispatch", "levels", overlooking(commands, COMMAND_KEY, "level")),
    mixing("direct-dispatch", "users", trusting_first_user(commands.DirectDispatch)),
    mixing("direct-once", "groups", overlooking(commands, ONCE_KEY, "group")),
    mixing("shared-request", "protocols", relay_overlooking("protocol")),
    mixing("read-round", "protocols", (reads, "protocol_and_kind", attrgetter("info.kind"))),
    mixing("write-batch", "protocols", (BatchQueue, "submit_all", join_any_open_batch)),
    mixing("prepare-batch", "protocols", (CommitPlan, "batch_key", batch_key_without_protocol)),
    mixing("local-reader", "protocols", (ScatterGather, "_local_reader", first_local_reader)),
)
