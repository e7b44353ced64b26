"""Turns the state of the scrub and of repairs into what an operator sees: a summary and the largest keys."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from heapq import nlargest

from comity.formats.escaping import escape_truncated
from comity.node.clients.hot_keys import LARGE_KEY_BYTES, MAX_KEY_CHARACTERS, MAX_REPORTED_KEYS
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages.core import HotKey
from comity.node.runtime.messages.repair import RepairState, RepairStatus
from comity.node.runtime.messages.scrub import Damage, ScrubStatus, ShardScrub
from comity.observe import integrity as kinds
from comity.observe.integrity import IntegrityFinding, IntegrityStatus
from comity.replica import NEVER
from comity.store.errors import EngineError
from comity.units import SECOND_NS

MAX_FINDINGS = 50
"""The limit on findings in one status. The most serious ones are kept."""
KEY_SIZE_TTL_NS = 10 * SECOND_NS
"""How long the sizes of the largest keys are cached. Measuring them reads the disk."""


@dataclass(eq=False)
class IntegrityReport:
    """Reports on this node's scrub and on the repairs that it knows of."""

    context: NodeContext
    router: KeyRouter
    scrub: Callable[[bool], ScrubStatus]
    """Returns the state of the scrub, with the largest keys if the argument is true."""
    repair: Callable[[], RepairStatus]
    _large_keys: tuple[HotKey, ...] = ()
    _measured_ns: int = -NEVER

    def status(self) -> IntegrityStatus:
        """Return the current summary."""
        return summarize(self.context.node, self.context.wall_ms, self.scrub(False), self.repair())

    def with_large_keys(self, sampled: Sequence[HotKey]) -> tuple[HotKey, ...]:
        """Add to the sampled keys the largest ones that the scrub has found in the shards led here."""
        if self.context.now_ns >= self._measured_ns + KEY_SIZE_TTL_NS:
            self._measured_ns = self.context.now_ns
            try:
                self._large_keys = tuple(self._measure_large_keys())
            except EngineError:  # A failed disk must not prevent the status that reports it.
                self._large_keys = ()
        known = {(each.database, each.key) for each in sampled}
        return (*sampled, *(each for each in self._large_keys if (each.database, each.key) not in known))

    def _measure_large_keys(self) -> Iterator[HotKey]:
        """Yield each key with its present size, because it may have shrunk or gone since the scrub."""
        replicas = self.router.replicas
        found = [
            (large.size_bytes, shard.group, large.key)
            for shard in self.scrub(True).shards
            if shard.group in replicas and replicas[shard.group].leader == self.context.node
            for large in shard.largest_keys
            if large.size_bytes >= LARGE_KEY_BYTES
        ]
        for _, number, key in nlargest(MAX_REPORTED_KEYS, found):
            if (size := replicas[number].key_size(key)) >= LARGE_KEY_BYTES:
                database = self.router.database_of(number)
                yield HotKey(escape_truncated(key, MAX_KEY_CHARACTERS), 0.0, size, database)


def summarize(node: int, wall_ms: int, scrub: ScrubStatus, repair: RepairStatus) -> IntegrityStatus:
    """Return the summary of the node `node` at the time `wall_ms`."""
    states = {**repair.peers, node: repair.own}
    findings = [_repair_finding(each, state) for each, state in sorted(states.items()) if state is not None]
    under_repair = {finding.subject for finding in findings}
    found = [_damage_finding(node, damage) for damage in scrub.damage]
    found += [finding for shard in scrub.shards for finding in _shard_findings(shard)]
    findings += [finding for finding in found if finding.subject not in under_repair]
    findings.sort(key=lambda finding: kinds.KINDS.index(finding.kind))
    return IntegrityStatus(
        period_s=scrub.period_s,
        age_s=max(0, wall_ms - scrub.oldest_ms) // 1000,
        has_result=scrub.verified_ms > 0,
        uncompared=sum(shard.verdict is None for shard in scrub.shards),
        compares=scrub.compares,
        is_running=scrub.is_running,
        percent=_percent(scrub) if scrub.is_running else 0,
        findings=tuple(findings[:MAX_FINDINGS]),
        repairs=repair.completed,
        last_repair=repair.last_reason,
        evidence=repair.evidence,
        is_extended=scrub.is_extended,
    )


def _percent(scrub: ScrubStatus) -> int:
    """Estimate the progress. The files count for as much as all comparisons, which read the same data."""
    parts = [min(1.0, scrub.verified_bytes / max(1, scrub.total_bytes)) if scrub.is_verifying else 1.0]
    if shards := [min(1.0, s.keys_read / max(1, s.keys)) if s.is_pending else 1.0 for s in scrub.shards]:
        parts.append(sum(shards) / len(shards))
    return min(99, int(100 * sum(parts) / len(parts)))


def _repair_finding(node: int, state: RepairState) -> IntegrityFinding:
    if state.waiting and not state.wants_turn:  # Waiting for another repair needs no operator.
        text = f"its repair cannot proceed: {state.waiting} (cause: {state.reason})"
        return IntegrityFinding(kinds.REPAIR_WAITS, f"node {node}", text)
    return IntegrityFinding(kinds.REPAIRING, f"node {node}", f"is being repaired (cause: {state.reason})")


def _damage_finding(node: int, damage: Damage) -> IntegrityFinding:
    what = {"engine": "storage file", "wal": "WAL segment", "shard": "replica of"}[damage.kind]
    return IntegrityFinding(kinds.DAMAGED, f"node {node}", f"its {what} {damage.name} is damaged or missing")


def _shard_findings(shard: ShardScrub) -> Iterator[IntegrityFinding]:
    verdict, subject = shard.verdict, f"keyspace {shard.name}"
    if verdict is None or verdict.outcome == "agreed":
        return
    if verdict.outcome == "diverged":
        for node in verdict.differing:
            text = f"its replica of {subject} differs from that of {_nodes(verdict.agreeing)}"
            yield IntegrityFinding(kinds.DIVERGED, f"node {node}", text)
    elif verdict.outcome == "no-majority":
        text = f"{_nodes(verdict.agreeing)} and {_nodes(verdict.differing)} differ, and no majority agrees"
        absent = f"; {_nodes(verdict.missing)} did not take part" if verdict.missing else ""
        yield IntegrityFinding(kinds.NO_MAJORITY, subject, text + absent)
    else:
        yield IntegrityFinding(kinds.INCOMPLETE, subject, f"was compared without {_nodes(verdict.missing)}")


def _nodes(nodes: Iterable[int]) -> str:
    listed = list(map(str, nodes))
    return f"{'nodes' if len(listed) > 1 else 'node'} {', '.join(listed)}"
