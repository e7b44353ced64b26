"""Judges the ends of leases, in true time."""

from collections import defaultdict
from collections.abc import Iterator

from comity.units import MILLISECOND_NS, SECOND_NS
from comity_selftest.revisions.ledger import OK, REJECTED, UNKNOWN, Call, Ledger

MIN_OUTAGE_NS = 2_500 * MILLISECOND_NS
"""Leases start again after two seconds of the log's time, and the nodes' clocks differ a little."""
LATE_TICK_NS = 10 * SECOND_NS
"""For how long a tick of unknown outcome is taken to be under way. It only ever excuses an outage."""


class Leases:
    """With `has_true_clocks`, an outage restarts a lease in full. Otherwise it only must not end it."""

    def __init__(self, ledger: Ledger, has_true_clocks: bool) -> None:
        self._has_true_clocks = has_true_clocks
        self._ttls_ns = {call.number: int(str(call.words[2])) * SECOND_NS for call in ledger.named("GRANT")}
        self._renewals: defaultdict[int, list[Call]] = defaultdict(list)
        for call in ledger.named("GRANT", "RENEW"):
            if call.outcome == OK and call.reply[-1]:
                self._renewals[call.number].append(call)
        self._revoked_ns = {
            call.number: call.sent_ns for call in ledger.named("REVOKE") if call.outcome != REJECTED
        }
        ends = [call for call in ledger.named("REVOKE", "RENEW") if call.outcome == OK]
        self._gone_ns = {
            call.number: call.ended_ns
            for call in reversed(ends)
            if call.name == "REVOKE" or not call.reply[1]
        }
        """When a client first learned that each lease has ended."""
        gaps = [*ledger.outages_ns, *_gaps_between(ledger.named("TICK"))]
        self._outages_ns = sorted((start, end) for start, end in gaps if end - start >= MIN_OUTAGE_NS)

    def objection_to_end(self, lease: int, by_ns: int) -> str:
        """Return why a lease cannot have ended by a time, or "" if it can."""
        renewals = self._renewals[lease]
        if not renewals or self._revoked_ns.get(lease, by_ns) < by_ns:
            return ""
        ttl_ns, last = self._ttls_ns[lease], renewals[-1]
        if by_ns < last.sent_ns + ttl_ns:
            return f"its TTL is {ttl_ns // SECOND_NS} s, and {last} was acknowledged"
        for _, end_ns in self.outages_of(lease):
            if by_ns < end_ns + (ttl_ns if self._has_true_clocks else 0):
                return f"its TTL is {ttl_ns // SECOND_NS} s, and an outage lasted until {end_ns / 1e6:.0f} ms"
        return ""

    def objection_to_copy(self, copied: dict[int, int], from_ns: int, to_ns: int) -> str:
        """Return why IDs with TTLs in seconds cannot be the leases at some time in a span, or ""."""
        for lease, ttl_s in copied.items():
            if ttl_s * SECOND_NS != self._ttls_ns.get(lease):
                return f"has lease {lease} with a TTL of {ttl_s} s, which was never granted"
            if self._gone_ns.get(lease, from_ns) < from_ns:
                return f"has lease {lease}, which had ended"
        for lease, renewals in self._renewals.items():
            is_missing = lease not in copied and renewals and renewals[0].ended_ns < from_ns
            if is_missing and (objection := self.objection_to_end(lease, to_ns)):
                return f"lacks lease {lease}, but {objection}"
        return ""

    def outages_of(self, lease: int) -> list[tuple[int, int]]:
        """Return the outages at whose start a lease was certainly alive, unless it was revoked."""
        ttl_ns, renewals = self._ttls_ns[lease], self._renewals[lease]
        return [
            (start_ns, end_ns)
            for start_ns, end_ns in self._outages_ns
            if any(each.ended_ns <= start_ns < each.sent_ns + ttl_ns for each in renewals)
        ]


def _gaps_between(ticks: list[Call]) -> Iterator[tuple[int, int]]:
    """Yield the times in which no tick was under way."""
    busy_until_ns = 0
    for tick in ticks:
        if busy_until_ns and tick.sent_ns > busy_until_ns:
            yield busy_until_ns, tick.sent_ns
        busy_until_ns = max(
            busy_until_ns, tick.sent_ns + LATE_TICK_NS if tick.outcome == UNKNOWN else tick.ended_ns
        )
