"""One copy's dealings with the others: it registers, answers, and finds out which of them are alive.

There are no heartbeats, so an idle object writes nothing. A member is removed only if it owes an entry and
stays silent, or if its process is known to be gone. It can register again, and loses only its seniority.
"""

import enum
import logging
from concurrent.futures import Future
from typing import Any

from msgspec.structs import replace

from comity.blocks.replicated.calls import Call
from comity.blocks.replicated.protocol.entries import Entry, Join, Leave, Report, Silence
from comity.blocks.replicated.protocol.ledger import Ledger, Member
from comity.blocks.replicated.protocol.local import Local

SILENCE_S = 15.0
MAX_TICK_S = 1.0
"""The most silence that counts at once. If this copy was paused or cut off, the others may have been."""
PROOF_S = 1.0
"""How long an answer shows that a member is alive."""
IMPORT_S = 5.0
"""How long a new member that has made no write gets to define the rest of its module's classes."""

_LOG = logging.getLogger("comity")


class _ProbeState(enum.Enum):
    UNASKED = enum.auto()
    ASKED = enum.auto()
    ANSWERED = enum.auto()


class _Probe:
    """Finds out whether members are alive. An answer holds for `PROOF_S`, and then it asks again."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._state = _ProbeState.UNASKED
        self._index = 0
        """Once asked: a member that has written an entry after this index is alive."""
        self.answered_s = 0.0
        """Once answered: when that was."""

    @property
    def owes_question(self) -> bool:
        """Whether the log still lacks an entry that the members must answer."""
        return self._state is not _ProbeState.UNASKED and self._ledger.asked_index <= self._index

    def ask(self, now_s: float) -> None:
        """Begin a question, unless one is open or was just answered."""
        has_expired = self._state is _ProbeState.ANSWERED and now_s >= self.answered_s + PROOF_S
        if self._state is _ProbeState.UNASKED or has_expired:
            self._state, self._index = _ProbeState.ASKED, self._ledger.position.index

    def include(self, member: Member) -> None:
        """Repeat the question if the member has registered after it."""
        self._index = max(self._index, member.since)

    def is_answered_by(self, member: Member) -> bool:
        return member.seen > self._index >= member.since

    def accept_answer(self, now_s: float) -> None:
        if self._state is _ProbeState.ASKED:
            self._state, self.answered_s = _ProbeState.ANSWERED, now_s


class Membership:
    """Decides on the entries that keep the ledger's members true."""

    def __init__(self, local: Local, ledger: Ledger) -> None:
        self._local = local
        self._ledger = ledger
        self._caller = local.host.caller
        self._silence_s: dict[tuple[bytes, int], float] = {}
        """An awaited member and its last entry -> how long it has been silent."""
        self._ticked_s = local.host.now_s()
        self._probe = _Probe(ledger)
        self._held: Future[Any] | None = None
        """The future of the call that `screen` last made wait."""
        self._compared = (-1, local.code)
        self._differing: list[bytes] = []
        self._met_s: dict[bytes, float] = {}
        """When this copy first compared its code with each member's."""

    def differing(self) -> list[bytes]:
        """Return the members that are registered with other code than this copy has now."""
        members, code = self._ledger.members, self._local.code
        if self._compared[0] != self._ledger.joined_index or self._compared[1] is not code:
            self._compared = (self._ledger.joined_index, code)
            self._differing = [caller for caller, each in members.items() if each.join.code != code]
            now_s = self._local.host.now_s()
            self._met_s = {caller: self._met_s.get(caller, now_s) for caller in members}
        return [caller for caller in self._differing if caller in members]

    def join(self, *, has_state: bool) -> Join | None:
        """Return the entry that registers this copy, unless it is registered as it is."""
        member = self._ledger.members.get(self._caller)
        if member is not None and member.join.has_state == has_state and self._caller not in self.differing():
            return None
        return Join(self._caller, self._local.host.process, self._local.code, has_state)

    def screen(self, call: Call) -> str:
        """Refuse a call that a live member could not execute. Return why it must wait, if that is unknown."""
        # The member may just have left, so a refusal waits until the log has been read again.
        is_current, self._held, waiting_for = self._held is call.future, None, ""
        for caller in self.differing():
            member = self._ledger.members[caller]
            if missing := self._local.methods.missing_in(member.join.code, call.encoded):
                now_s = self._local.host.now_s()
                self._probe.ask(now_s)
                if is_current and self._probe.is_answered_by(member):
                    self._probe.accept_answer(now_s)
                    if not self._may_be_importing(member.join, call):
                        call.abandon(f"a running copy lacks {missing}; deploy the new code everywhere first")
                        return ""
                self._probe.include(member)
                self._held = call.future
                waiting_for = f"a copy that lacks {missing} has not answered, or may still be starting"
        return waiting_for

    def _may_be_importing(self, join: Join, call: Call) -> bool:
        """Return whether a member is new, and lacks only classes, which its module may define further on."""
        local = self._local
        is_new = self._probe.answered_s < self._met_s[join.caller] + IMPORT_S
        if not is_new or join.caller in self._ledger.position.callers:
            return False
        complete = replace(join.code, fields=local.code.fields | join.code.fields)
        return not local.methods.missing_in(complete, call.encoded)

    def next_entry(self) -> Entry | None:
        """Return a question, an answer or the removal of a member, if one is due."""
        ledger, host = self._ledger, self._local.host
        now_s = host.now_s()
        tick_s, self._ticked_s = min(now_s - self._ticked_s, MAX_TICK_S), now_s
        self._silence_s = {
            (caller, each.seen): max(
                self._silence_s.get((caller, each.seen), -tick_s) + tick_s, each.silence_s
            )
            for caller, each in ledger.members.items()
            if ledger.awaits(caller)
        }
        if self._probe.owes_question:
            return Report(self._caller, ledger.decided_index, [], asks=True)
        for (caller, seen), silence_s in self._silence_s.items():
            if caller == self._caller:
                # The vote answers a checkpoint, unless it takes long.
                is_voting = (
                    ledger.comparison is not None and ledger.asked_index == ledger.position.checked_index
                )
                if (seen < ledger.asked_index and not is_voting) or silence_s >= SILENCE_S / 5:
                    return Report(caller, ledger.decided_index, [])
            elif silence_s >= SILENCE_S or host.has_exited(ledger.members[caller].join):
                _LOG.info("%s: a copy has exited or does not answer, so it no longer counts", self._local.key)
                return Leave(caller, seen)
            elif silence_s >= ledger.members[caller].silence_s + SILENCE_S / 4:
                return Silence(caller, seen, silence_s)
        return None
