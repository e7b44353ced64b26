"""The memory section of INFO, and the MEMORY subcommands that describe the node instead of a key."""

from dataclasses import dataclass

from comity.formats import resp
from comity.keyspaces import databases
from comity.keyspaces.catalogue import DEFAULT
from comity.node.clients.connection import Connection
from comity.node.clients.traffic import TrafficMeter
from comity.node.control.metadata_group import MetadataGroup
from comity.node.dispatch.local import Commands, Handler
from comity.node.groups.memory_budget import EMPTY_KEYSPACE_BYTES
from comity.node.runtime.process_info import ProcessInfo
from comity.node.txn.lua.runner import ScriptRunner
from comity.store.compat.arguments import arity_error

HELP = (
    "MEMORY <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "DOCTOR",
    "    Report memory problems of this node.",
    "MALLOC-STATS",
    "    Return the statistics of the allocator.",
    "PURGE",
    "    Return free memory to the operating system.",
    "STATS",
    "    Return the memory usage of this node.",
    "USAGE <key> [SAMPLES <count>]",
    "    Estimate the memory usage of a key.",
    "HELP",
    "    List the subcommands.",
)

FIELD_BY_STAT = {
    "peak.allocated": "used_memory_peak",
    "total.allocated": "used_memory",
    "startup.allocated": "used_memory_startup",
    "clients.slaves": "mem_clients_slaves",
    "clients.normal": "mem_clients_normal",
    "lua.caches": "used_memory_scripts_eval",
    "functions.caches": "used_memory_functions",
    "overhead.total": "used_memory_overhead",
    "dataset.bytes": "used_memory_dataset",
    "dataset.percentage": "used_memory_dataset_perc",
    "peak.percentage": "used_memory_peak_perc",
    "allocator.allocated": "allocator_allocated",
    "allocator.active": "allocator_active",
    "allocator-fragmentation.ratio": "allocator_frag_ratio",
    "allocator-fragmentation.bytes": "allocator_frag_bytes",
    "fragmentation": "mem_fragmentation_ratio",
    "fragmentation.bytes": "mem_fragmentation_bytes",
}
"""The field of INFO that each item of MEMORY STATS repeats."""

HUMAN_FIELDS = frozenset({
    "used_memory", "used_memory_rss", "used_memory_peak", "total_system_memory", "used_memory_lua",
    "used_memory_vm_total", "used_memory_scripts", "maxmemory",
})  # fmt: skip
"""The sizes that INFO also reports with a unit."""

NEARLY_FULL_FRACTION = 0.9
"""The fraction of `maxmemory`, or of the machine's memory, above which MEMORY DOCTOR warns."""
LARGE_BYTES = 128 << 20
"""The size from which MEMORY DOCTOR mentions free heap memory or buffered input."""


@dataclass(eq=False)
class MemoryCommands(Commands):
    """The handler of MEMORY STATS, DOCTOR, PURGE, MALLOC-STATS and HELP. A group answers MEMORY USAGE."""

    scripts: ScriptRunner
    traffic: TrafficMeter
    process: ProcessInfo | None
    metadata: MetadataGroup

    def __post_init__(self) -> None:
        self.handlers: dict[str, Handler] = {"memory": self._memory}
        self._purging = False

    def _figures(self) -> dict[str, float]:
        """Return the numbers of INFO's memory section. Sizes and counts are integers."""
        used, peak, scripts = self.traffic.used_memory(), self.traffic.peak_memory(), self.scripts
        script_bytes = sum([len(program.text) for program in scripts.cache.programs.values()])
        libraries = scripts.library_sources()
        library_bytes = sum(map(len, libraries.values()))
        dataset = used - EMPTY_KEYSPACE_BYTES
        found: dict[str, float] = {
            "used_memory": used,
            "used_memory_peak": peak,
            "used_memory_peak_perc": 100 * used / peak,
            "used_memory_overhead": EMPTY_KEYSPACE_BYTES,
            "used_memory_startup": EMPTY_KEYSPACE_BYTES,
            "used_memory_dataset": dataset,
            "used_memory_dataset_perc": 100.0 if dataset else 0.0,
            "used_memory_lua": scripts.lua.memory_bytes,
            "used_memory_vm_total": scripts.lua.memory_bytes,
            "used_memory_scripts_eval": script_bytes,
            "used_memory_functions": library_bytes,
            "used_memory_scripts": script_bytes + library_bytes,
            "number_of_cached_scripts": len(scripts.cache.programs),
            "number_of_libraries": len(libraries),
            "maxmemory": self.context.settings.number("maxmemory"),
            "mem_not_counted_for_evict": 0,
            "mem_clients_slaves": 0,
            "mem_clients_normal": sum([each.buffered_bytes for each in self.clients.listed_connections()]),
            "active_defrag_running": 0,
            "lazyfree_pending_objects": 0,
            **(self.process.memory_fields() if self.process is not None else {}),
        }
        if resident := found.get("used_memory_rss"):
            found["mem_fragmentation_ratio"] = resident / used
            found["mem_fragmentation_bytes"] = resident - used
        if allocated := found.get("allocator_allocated"):
            found["allocator_frag_ratio"] = found["allocator_active"] / allocated
            found["allocator_frag_bytes"] = found["allocator_active"] - allocated
        return found

    def info_fields(self) -> dict[str, object]:
        """Return the memory section of INFO."""
        fields: dict[str, object] = {}
        for name, value in self._figures().items():
            unit = "%" if name.endswith("_perc") else ""
            fields[name] = value if isinstance(value, int) else f"{value:.2f}{unit}"
            if name in HUMAN_FIELDS:
                fields[f"{name}_human"] = human_size(value)
        return fields | {"maxmemory_policy": self.context.settings.text("maxmemory-policy")}

    def limit_fields(self, database: int) -> dict[str, object]:
        """Return the fields of INFO's memory section that depend on the selected database."""
        settings, keyspace = self.context.settings, databases.keyspace_of(self.metadata.catalogue, database)
        if keyspace == DEFAULT and not settings.number("maxmemory", keyspace):
            keyspace = ""  # The settings without a prefix limit `default`.
        limit = settings.number("maxmemory", keyspace)
        return {
            "maxmemory": limit,
            "maxmemory_human": human_size(limit),
            "maxmemory_policy": settings.text("maxmemory-policy", keyspace),
        }

    def _memory(self, connection: Connection, args: list[bytes]) -> bytes:
        name, protocol = args[1].lower(), connection.protocol
        if len(args) != 2:
            raise arity_error(b"memory|" + name)
        if name == b"stats":
            return self._stats(protocol)
        if name == b"purge":
            return self._purge()
        if name == b"help":
            return resp.array([resp.simple(line) for line in HELP])
        lines = self._problems() if name == b"doctor" else self._allocator_stats()
        return resp.verbatim("".join(f"{line}\n" for line in lines).encode(), protocol)

    def _stats(self, protocol: int) -> bytes:
        figures = self._figures()
        stats = {stat: figures[name] for stat, name in FIELD_BY_STAT.items() if name in figures}
        keys = sum([group.machine.stats()["keys"] for group in self.router.database_replicas()])
        stats["keys.count"] = keys
        stats["keys.bytes-per-key"] = figures["used_memory_dataset"] // keys if keys else 0
        pairs = [(resp.bulk(name.encode()), _encode_number(value, protocol)) for name, value in stats.items()]
        return resp.mapping(pairs, protocol)

    def _purge(self) -> bytes:
        """Release free memory on another thread, because that takes long for a large heap."""
        if self.process is not None and not self._purging:
            self._purging = True
            self.context.offload(self.process.release_memory, self._on_purged)
        return resp.OK

    def _on_purged(self) -> None:
        self._purging = False

    def _allocator_stats(self) -> list[str]:
        lines = [f"{name}:{value}" for name, value in self.info_fields().items() if "allocator" in name]
        return lines or ["The allocator reports no statistics."]

    def _problems(self) -> list[str]:
        """Return the lines of the reply to MEMORY DOCTOR."""
        figures, found = self._figures(), []
        used, limit = figures["used_memory"], figures["maxmemory"]
        if limit and used > NEARLY_FULL_FRACTION * limit:
            policy = self.context.settings.text("maxmemory-policy")
            effect = "writes are rejected" if policy == "noeviction" else "keys are evicted"
            found.append(f"The data takes {used / limit:.0%} of maxmemory. At the limit, {effect}.")
        resident, total = figures.get("used_memory_rss", 0), figures.get("total_system_memory")
        if total and resident > NEARLY_FULL_FRACTION * total:
            found.append(f"This process takes {resident / total:.0%} of the machine's memory.")
        if (free := figures.get("allocator_frag_bytes", 0)) > LARGE_BYTES:
            found.append(f"The heap has {human_size(free)} free. MEMORY PURGE releases its resident pages.")
        if (buffered := figures["mem_clients_normal"]) > LARGE_BYTES:
            found.append(f"Clients have {human_size(buffered)} of input buffered. See CLIENT LIST.")
        return found or ["No memory problems were found on this node."]


def human_size(size: float) -> str:
    """Format a number of bytes as INFO does, such as 1.50M."""
    for power, unit in ((50, "P"), (40, "T"), (30, "G"), (20, "M"), (10, "K")):
        if size >= 1 << power:
            return f"{size / (1 << power):.2f}{unit}"
    return f"{size:.0f}B"


def _encode_number(value: float, protocol: int) -> bytes:
    if isinstance(value, int):
        return resp.integer(value)
    return b",%r\r\n" % value if protocol == 3 else resp.bulk(b"%r" % value)
