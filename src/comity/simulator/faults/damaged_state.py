"""Faults in a node's storage engine, which the node must repair from its peers."""

from comity.node.groups.local import LogReplicaBase
from comity.node.runtime.messages.scrub import Damage
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.process import Process
from comity.simulator.runtime.repairs import DamagedEngine
from comity.simulator.settings import Case, Fault
from comity.store.engines import layout
from comity.store.persistence.meta import decode_meta
from comity.units import MILLISECOND_NS

CHECKSUM_DAMAGE_KINDS = ("bad-block", "lost-table")
"""The damage that no reply can show, because a node notices it when it reads the data."""
DAMAGE_KINDS = (*CHECKSUM_DAMAGE_KINDS, "wrong-value")
SCRUB_MS = 1500
"""The value of `Settings.scrub_ms` for these faults."""
PLANTED_KEY = b"planted"
"""The key that "wrong-value" adds. No client reads it, since a read before the next scrub would be wrong."""


def can_be_repaired(case: Case) -> bool:
    """Return whether a case may have damage: a repair needs two intact peers, and no rolling upgrade."""
    return case.nodes >= 3 and not case.settings.earlier


def damage_state(cluster: Cluster, fault: Fault) -> None:
    """Inject one of `DAMAGE_KINDS` into a log-replicated group of a running node, if its peers are intact.

    "bad-block" makes the group's keys unreadable. "lost-table" keeps the engine from opening again, and so
    needs a node on which every group has a log. "wrong-value" changes one replica's data.
    """
    process = cluster.processes[fault.nodes[0]]
    host, engine = process.host, process.engine
    others_are_whole = not any(
        each.repair.is_due or each.permanently_failed or each.disk.damaged or each.volume.unmounted
        for each in cluster.processes.values()
    )
    if (
        host is None
        or not isinstance(engine, DamagedEngine)
        or not others_are_whole
        or process.number in cluster.case.liars
    ):
        return
    logs = [log for log in host.router.log_replicas() if log.protocol.name != "byzantine"]
    logs = [
        log for log in logs if len(log.core.members.voters) > 2 and log.core.members.votes(process.number)
    ]
    if not logs:
        return
    log = logs[-1 - int(fault.at_ms) % 3 // 2 * (len(logs) - 1)]  # Mostly the keyspace under test.
    stored = engine.get(layout.meta_key(log.number))
    if stored is None:
        return
    prefix = layout.generation_prefix(log.number, decode_meta(stored, log.number).generation)
    cells = layout.family_prefix(prefix, layout.FAMILY_CELLS)
    if fault.kind == "wrong-value":
        _plant_key(process, log, cells)
        return
    if fault.kind == "lost-table" and len(logs) == len(host.router.replicas) and not cluster.reshapes:
        engine.damage = layout.ALL_GROUPS
        found = Damage("engine", "1.sst", "the file is missing")
    else:
        engine.damage = (cells, layout.prefix_end(cells))
        found = Damage("engine", "1.sst", "checksum mismatch", (log.number,))
    cluster.damaged_nodes.add(process.number)
    cluster.record_event(process.number, fault.kind)
    cluster.world.after(round(fault.duration_ms * MILLISECOND_NS), _report, process, found)


def _plant_key(process: Process, log: LogReplicaBase, cells: bytes) -> None:
    """Store a copy of a string under another name, unless the fault has already struck this group."""
    engine, cluster = process.engine, process.environment
    records = [record for _, record in engine.scan(cells, layout.prefix_end(cells)) if len(record) < 64]
    if records and log.number not in cluster.changed_groups and not engine.full:
        engine.write([(layout.cell_key(cells, PLANTED_KEY), records[0])])
        cluster.changed_groups[log.number] = log.name
        cluster.damaged_nodes.add(process.number)
        cluster.record_event(process.number, "wrong-value")


def _report(process: Process, found: Damage) -> None:
    """Report a damaged file as the scrub does, which cannot read a simulated engine, until it is repaired."""
    engine, host = process.engine, process.host
    if not isinstance(engine, DamagedEngine) or engine.damage is None:
        return
    if host is not None and process.repair.order is None:
        process.deliver(process.generation, host.repairs.on_damage, found)
    process.world.after(SCRUB_MS * MILLISECOND_NS, _report, process, found)
