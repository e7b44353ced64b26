"""The model of one group, and the checks of the commands in a log entry that no replica has applied yet."""

from collections.abc import Callable
from functools import partial

import msgspec

from comity.formats.resp import OK
from comity.store.command import Apply
from comity.store.commands.once_receipts import RECEIPT
from comity.store.commands.two_phase import KEEP
from comity.store.execution import LOG_DISPATCH
from comity.store.machine.state_machine import StateMachine
from comity.store.payloads.batches import Answer, Batch
from comity.store.state.context import CommandContext
from comity_selftest.state_checks.batches import Batches
from comity_selftest.state_checks.images import Image, context_of
from comity_selftest.state_checks.reads import changed_key, reads_of_keys
from comity_selftest.state_checks.requests import Execution, Requests
from comity_selftest.state_checks.steps import broken, run_counting
from comity_selftest.state_checks.transactions import Outcomes, Participant

NO_WATCHES = msgspec.msgpack.encode([])


class Group:
    """What the entries of one log have done so far. `machine` was the first to apply the latest."""

    def __init__(self, name: str, machine: StateMachine, outcomes: Outcomes) -> None:
        self.name, self.machine = name, machine
        self.entries: list[tuple[int, int]] = []
        """The term of each entry, and a hash of its payload."""
        self.summaries: list[tuple[int, ...]] = []
        """The counters of the state after each entry."""
        self.images: dict[int, Image] = {}
        """The whole state after a few of the entries."""
        self.batches = Batches()
        self.requests = Requests(machine.limits.replicated.forgotten_ms)
        self.participant = Participant(machine.group, outcomes)
        self.moved_prefix: bytes | None = None
        """The prefix of the keys that other groups have taken over, if there are any."""
        self.has_rewound = False
        """Whether the log has ever set its clock back, which changes TTLs."""
        self.has_unchecked_sessions = False
        """Whether the next flush must be checked, because a migration has brought requests."""
        self.has_evicted = False
        self._usual = {name: LOG_DISPATCH[name] for name in _CHECKS}
        self._checked = {
            name: (partial(self._run, _CHECKS[name], entry[0]), *entry[1:])
            for name, entry in self._usual.items()
        }

    def apply(
        self, apply: Callable[[int, int, bytes], list[Answer]], index: int, term: int, payload: bytes
    ) -> list[Answer]:
        """Apply the log's next entry to `machine`, and check each step."""
        machine = self.machine
        vars(machine)["_apply_batch"] = self._apply_batch
        LOG_DISPATCH.update(self._checked)
        try:
            answers = apply(index, term, payload)
        finally:
            LOG_DISPATCH.update(self._usual)
            del vars(machine)["_apply_batch"]
        if machine.stamp_ms < self.requests.latest_ms:
            self.has_rewound = True
        else:
            self.requests.latest_ms = machine.stamp_ms
        if self.participant.outcomes.stages:
            self.participant.check_table(machine)
        return answers

    def _apply_batch(self, context: CommandContext, batch: Batch, index: int) -> Answer | None:
        machine, batches = self.machine, self.batches
        count, frozen_version = machine.last_entry_command_count, batches.frozen_version
        answer = type(machine)._apply_batch(machine, context, batch, index)  # noqa: SLF001
        if machine.last_entry_command_count == count:
            if machine.last_sequence(batch.origin, batch.incarnation) >= batch.sequence:
                batches.on_rejected(batch)
            return answer
        batches.on_executed(batch, frozen_version)
        if batch.ticket_records or batches.settling:
            replies = (
                answer.replies if answer else machine.recent_replies(batch.origin)[1].get(batch.sequence)
            )
            batches.on_ticket_replies(batch, replies or [])
        return answer

    def _run(self, check: Check, handler: Apply, context: CommandContext, args: list[bytes]) -> bytes:
        is_speculative = context is not self.machine.cache
        return handler(context, args) if is_speculative else check(self, handler, context, args)

    def _on_executed(self, name: tuple[bytes, ...], retry: list[bytes]) -> None:
        self.requests.on_executed(name, Execution(self.machine.applied, self.machine.stamp_ms, retry))

    def _validated(self, handler: Apply, context: CommandContext, args: list[bytes]) -> tuple[bytes, int]:
        """Run EXEC or COMITY.EFFECTS as `run_counting` does, and check that its reads were current."""
        changed = None if args[1] == NO_WATCHES else changed_key(self.machine, reads_of_keys(args[1]))
        reply, count = run_counting(handler, context, args)
        if changed is not None and (count or reply == OK):
            broken(
                "transactions", f"{args[0]!r} committed although {changed!r} had changed since it was read"
            )
        return reply, count

    # -- the checks of commands

    def effects(self, handler: Apply, context: CommandContext, args: list[bytes]) -> bytes:
        """COMITY.EFFECTS executes all of a script's writes or none."""
        reply, count = self._validated(handler, context, args)
        if count != (len(msgspec.msgpack.decode(args[2], type=list[msgspec.Raw])) if reply == OK else 0):
            broken("transactions", f"a script's commit executed {count} writes, with the reply {reply!r}")
        return reply

    def exec(self, handler: Apply, context: CommandContext, args: list[bytes]) -> bytes:
        """EXEC, which may have a request ID."""
        reply, count = self._validated(handler, context, args)
        if count and args[3:]:
            self._on_executed((args[0], args[3]), [args[0], NO_WATCHES, *args[2:]])
        return reply

    def once(self, handler: Apply, context: CommandContext, args: list[bytes]) -> bytes:
        """CLIENT ONCE."""
        reply, count = run_counting(handler, context, args)
        if count and not reply.startswith(b"-TRYAGAIN "):
            self._on_executed(tuple(args[2:]), args)
        return reply

    def receipt(self, handler: Apply, context: CommandContext, args: list[bytes]) -> bytes:
        """COMITY.KEEP or COMITY.RECEIPT, which is among the writes of a request across shards."""
        self._on_executed((args[0], args[1], *args[4:]), [])
        return handler(context, args)

    def prepare(self, handler: Apply, _: CommandContext, args: list[bytes]) -> bytes:
        """COMITY.PREPARE."""
        return self.participant.prepare(handler, self.machine, args, self.batches.frozen_version)

    def ask(self, handler: Apply, _: CommandContext, args: list[bytes]) -> bytes:
        """COMITY.ASK."""
        return self.participant.ask(handler, self.machine, args)

    def decide(self, handler: Apply, _: CommandContext, args: list[bytes]) -> bytes:
        """COMITY.DECIDE. If it commits a request with an ID, a retry would be prepared in the same way."""
        executions = self.requests.executions
        known = len(executions)
        reply, vote = self.participant.decide(handler, self.machine, args)
        if vote and len(executions) > known:
            name = next(reversed(executions))
            executions[name] = executions[name]._replace(retry=vote.request)
        return reply

    def settle(self, handler: Apply, context: CommandContext, args: list[bytes]) -> bytes:
        """COMITY.SETTLE."""
        reply = handler(context, args)
        self.batches.settling.append((args, reply))
        return reply

    def freeze(self, handler: Apply, context: CommandContext, args: list[bytes]) -> bytes:
        """COMITY.SEAL."""
        self.batches.frozen_version = max(self.batches.frozen_version, int(args[1]))
        return handler(context, args)

    def evict(self, handler: Apply, context: CommandContext, args: list[bytes]) -> bytes:
        """COMITY.EVICT."""
        self.has_evicted = True
        return handler(context, args)

    def catalogue(self, handler: Apply, context: CommandContext, args: list[bytes]) -> bytes:
        """COMITY.CATALOGUE replaces only the version from which the new one was made."""
        version = context.catalogue_version
        reply = handler(context, args)
        if reply == OK and (int(args[1]), context.catalogue_version) != (version, version + 1):
            broken("transactions", f"a change of catalogue {args[1]!r} has replaced version {version}")
        return reply

    @property
    def is_readable(self) -> bool:
        """Whether `machine` still has the state after the latest entry, and was not erased or replaced."""
        is_latest = self.machine.applied == len(self.entries)
        return is_latest and self.summaries[-1:] in ([], [summary_of(self.machine)])


def summary_of(machine: StateMachine) -> tuple[int, ...]:
    """Return the counters that `SUMMARY` names."""
    context = context_of(machine)
    clients, txns = context.clients, context.txns
    return (
        context.keys,
        context.expiry.count,
        context.now_ms,
        context.frozen_version,
        clients.lru_clock,
        clients.reply_bytes,
        len(txns.votes),
        len(txns.outcomes),
    )


SUMMARY = "keys, TTLs, time, freeze, uses of sessions, their bytes, votes, outcomes"
Check = Callable[[Group, Apply, CommandContext, list[bytes]], bytes]
_CHECKS: dict[bytes, Check] = {
    b"COMITY.EFFECTS": Group.effects,
    b"EXEC": Group.exec,
    b"CLIENT": Group.once,
    b"client": Group.once,
    KEEP: Group.receipt,
    RECEIPT: Group.receipt,
    b"COMITY.PREPARE": Group.prepare,
    b"COMITY.ASK": Group.ask,
    b"COMITY.DECIDE": Group.decide,
    b"COMITY.SETTLE": Group.settle,
    b"COMITY.EVICT": Group.evict,
    b"COMITY.SEAL": Group.freeze,
    b"COMITY.CATALOGUE": Group.catalogue,
}
