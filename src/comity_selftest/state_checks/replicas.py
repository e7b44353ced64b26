"""Observes the state machines of all log replicas of a cluster, and compares them with each other."""

from xxhash import xxh3_64_intdigest

from comity.node.groups.local import Replica
from comity.node.groups.log.replica import LogReplica
from comity.simulator.errors import ViolationFound
from comity.store.machine.state_machine import StateMachine
from comity.store.payloads.batches import Answer
from comity.store.persistence.flush import FlushJob
from comity_selftest.state_checks.groups import SUMMARY, Group, summary_of
from comity_selftest.state_checks.images import Image, context_of, difference, image_of
from comity_selftest.state_checks.locks import check_locks
from comity_selftest.state_checks.migrations import Migrations, check_no_write
from comity_selftest.state_checks.steps import RuleBroken, broken
from comity_selftest.state_checks.stored_state import check_stored_state
from comity_selftest.state_checks.surroundings import Surroundings
from comity_selftest.state_checks.transactions import Outcomes

EVENTS_PER_IMAGE, EVENTS_PER_KEY = 2000, 20
"""Reading a group's whole state is paid for with events of the run, which keeps its share of the time low."""


class StateChecks:
    """The checks of one cluster. They end once a group has abandoned an entry that it had applied, which
    other checks allow only after a rollback, or in a mode that may lose writes.
    """

    def __init__(self, surroundings: Surroundings) -> None:
        self.surroundings = surroundings
        self.groups: dict[int, Group] = {}
        self.outcomes = Outcomes()
        self.migrations = Migrations(surroundings, self.groups, self.outcomes)
        self.origins: list[int] = []
        self.has_ended = False
        self.checked_flush_count = 0
        self._next_image_at = {"entry": 3 * EVENTS_PER_IMAGE, "flush": EVENTS_PER_IMAGE}

    def watch(self, node: int, replica: Replica) -> None:
        """Observe a replica that `node` has just started."""
        if node not in self.origins:
            self.origins.append(node)
        if not isinstance(replica, LogReplica):
            return
        machine = replica.machine
        if type(machine) is not StateMachine:  # A Byzantine group has rules of its own.
            self.outcomes.given_up.add(replica.number)
        elif "advance" not in vars(machine):
            if replica.number not in self.groups:
                self.groups[replica.number] = Group(replica.name, machine, self.outcomes)
            _Observer(self, self.groups[replica.number], node, machine).attach()

    @property
    def may_read_keys(self) -> bool:
        """Whether all replicas should be readable and equal."""
        return not (self.has_ended or self.surroundings.damaged_nodes)

    def image_if_due(self, occasion: str, machine: StateMachine, readers: int) -> Image | None:
        """Return a machine's image, unless it is too early for one that takes as long as `readers` do."""
        events = self.surroundings.event_count()
        if events < self._next_image_at[occasion] or not self.may_read_keys:
            return None
        context = context_of(machine)
        cost = EVENTS_PER_IMAGE + EVENTS_PER_KEY * (context.keys + len(context.clients.rows))
        self._next_image_at[occasion] = events + readers * cost
        return image_of(machine, self.origins)


class _Observer:
    """Stands between one replica and its state machine."""

    def __init__(self, checks: StateChecks, group: Group, node: int, machine: StateMachine) -> None:
        self._checks, self._group, self._node, self._machine = checks, group, node, machine
        self._apply, self._advance = machine.apply, machine.advance
        self._begin_flush, self._end_flush = machine.begin_flush, machine.end_flush
        self._flushed: Image | None = None

    def attach(self) -> None:
        vars(self._machine).update(
            apply=self.apply, advance=self.advance, begin_flush=self.begin_flush, end_flush=self.end_flush
        )

    def _violation(self, error: RuleBroken, index: int) -> ViolationFound:
        kind, detail = error.args
        return ViolationFound(kind, f"{self._group.name}, entry {index}: {detail}", self._node)

    def _is_first(self, index: int, entry: tuple[int, int]) -> bool:
        """Note an entry, and return whether no replica has applied it yet."""
        entries = self._group.entries
        if index == len(entries) + 1 and not self._checks.has_ended:
            entries.append(entry)
            self._group.machine = self._machine
            return True
        if index > len(entries) or entries[index - 1] != entry:
            self._checks.has_ended = True
        return False

    def advance(self, index: int, term: int, members: bytes | None = None) -> None:
        self._advance(index, term, members)
        if self._is_first(index, (term, 0)):
            self._group.summaries.append(summary_of(self._machine))

    def apply(self, index: int, term: int, payload: bytes) -> list[Answer]:
        try:
            if self._is_first(index, (term, xxh3_64_intdigest(payload))):
                answers = self._apply_first(index, term, payload)
            else:
                answers = self._apply(index, term, payload)
                if self._checks.may_read_keys:
                    self._compare(index)
            check_locks(self._machine)
        except RuleBroken as error:
            raise self._violation(error, index) from None
        return answers

    def _apply_first(self, index: int, term: int, payload: bytes) -> list[Answer]:
        checks, group, machine = self._checks, self._group, self._machine
        try:
            answers = group.apply(self._apply, index, term, payload)
        except Exception:
            checks.has_ended = True  # A damaged disk has ended the entry midway.
            raise
        group.summaries.append(summary_of(machine))
        if group.moved_prefix is not None:
            check_no_write(group, group.moved_prefix)
        if not machine.group and machine.catalogue[0] != checks.migrations.version:
            checks.migrations.on_catalogue(*machine.catalogue)
        if image := checks.image_if_due("entry", machine, 2 * len(checks.origins)):
            del image["members"]  # Until they change, only a replica that began with a snapshot has them.
            group.images[index] = image
        return answers

    def _compare(self, index: int) -> None:
        found, wanted = summary_of(self._machine), self._group.summaries[index - 1]
        if found != wanted:
            broken("digest", f"this replica has {found} and another had {wanted} ({SUMMARY})")
        image = self._group.images.get(index)
        if image and (differing := difference(image_of(self._machine, self._checks.origins), image)):
            broken("digest", f"this replica differs from another in its {differing}")

    def begin_flush(self, *version: int) -> FlushJob | None:
        job = self._begin_flush(*version)
        checks, group, machine = self._checks, self._group, self._machine
        if job is None:
            return None
        if group.has_unchecked_sessions and job.index == len(group.entries) and checks.may_read_keys:
            self._flushed, group.has_unchecked_sessions = image_of(machine, checks.origins), False
        else:
            self._flushed = checks.image_if_due("flush", machine, 2)
        return job

    def end_flush(self, job: FlushJob) -> None:
        self._end_flush(job)
        flushed, self._flushed = self._flushed, None
        if flushed and self._checks.may_read_keys:
            self._checks.checked_flush_count += 1
            try:
                check_stored_state(self._group, self._machine, flushed, self._checks.origins)
            except RuleBroken as error:
                raise self._violation(error, job.index) from None
