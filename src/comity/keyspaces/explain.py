"""Describes a keyspace's guarantees, as text and as JSON-compatible values.

CAP: Gilbert & Lynch, "Brewer's Conjecture and the Feasibility of Consistent, Available, Partition-Tolerant
Web Services", 2002. PACELC: Abadi, "Consistency Tradeoffs in Modern Distributed Database System Design",
2012.
"""

import textwrap
from collections.abc import Mapping
from typing import Any

from comity.keyspaces.catalogue import ENGINE, KeyspaceError
from comity.keyspaces.command_support import CommandSupport, possible_commands
from comity.keyspaces.options import LEVELS, AnyProtocol, guarantees_of, is_chartered, is_log_replicated
from comity.protocols import load
from comity.protocols.engine.contract import Engine
from comity.replica import Guarantees, KeyedProtocol
from comity.replica.guarantees import ANYWHERE, RoundTrips, counted, spelled

_RESTART_NOTE = ". A node that restarts on this side may reject all requests until it reaches a majority"

WIDTH = 76
"""The text width. It leaves room within 80 columns for the line numbers that redis-cli adds."""
LABEL_WIDTH = 14
ACL_BEHAVIOUR = {
    "C": (
        "a node that cannot reach the metadata group rejects clients once its ACL lease expires, so a "
        "revoked permission stops working on every node"
    ),
    "A": "a node that cannot reach the metadata group keeps using its last known ACLs",
}
"""How ACLs behave during a network partition, by the keyspace's CAP class."""
ORDER = (
    "shards replicate independently, so levels below linearizable order the writes of other clients only "
    "within a shard. A pipeline takes effect in order within a shard; at eventual, for each key. Give "
    "related keys one hash tag"
)
"""The scope of the guarantees about order, which is the same in every mode."""
BACKEND_AVAILABILITY = (
    "any node that can reach the backend serves requests; with users or a password, it must also reach a "
    "majority of the metadata group"
)
BACKEND_ROUND_TRIPS = (
    "to the backend: 1 per read, 1 per plain SET, 2 per other write or transaction. Scripts and large "
    "collections can need more, and waiting commands share them"
)


def explain(
    name: str,
    protocol: AnyProtocol,
    options: Mapping[str, Any],
    level: str,
    replicas: int,
    voters: int = 0,
) -> dict[str, Any]:
    """Return all guarantees of a keyspace as a JSON-compatible dict.

    `name` is "" for a hypothetical keyspace, and `level` is its default consistency level. `voters` is the
    size of the metadata group, or 0 for the same as `replicas`. Raises `KeyspaceError` if the protocol
    declares no guarantees or does not support the level.
    """
    promise = guarantees_of(protocol, options, replicas)
    if promise is None:
        raise KeyspaceError(
            f"{protocol.name} declares no guarantees: add a function promise(options, replicas) to its "
            "PROTOCOL"
        )
    if level not in promise.levels:
        raise KeyspaceError(
            f"{protocol.name} is not {level} with these options. Supported levels: "
            f"{', '.join(promise.levels)}"
        )
    voters = voters or replicas
    crashes = promise.crash_faults
    if promise.control_group:
        crashes = min(crashes, (voters - 1) // 2)
    waits_after_restart = replicas > 1 and is_log_replicated(protocol) and not is_chartered(protocol)
    return {
        "name": name,
        "replication": protocol.name,
        "summary": protocol.summary,
        "level": level,
        "replicas": replicas,
        "options": dict(options),
        "levels": list(promise.levels),
        "refusals": dict(promise.refusals),
        "cap": promise.partition,
        "pacelc": f"P{promise.partition}/E{promise.otherwise}",
        "reason": promise.pacelc_reason,
        "at": {given: _level_details(promise, given, replicas) for given in promise.levels},
        "holders": promise.holders or replicas,
        "crash_faults": crashes,
        "byzantine_faults": promise.byzantine_faults,
        "control_group": promise.control_group,
        "voters": voters,
        "failover_ns": promise.failover_ns,
        "convergence_ns": promise.convergence_ns,
        "loss": {
            "possible": promise.loses,
            "entries": promise.loss_entries,
            "bytes": promise.loss_bytes,
            "text": promise.loss,
        },
        "staleness": promise.staleness,
        "clocks": promise.clocks,
        "trust": promise.trust,
        "minority": promise.minority + (_RESTART_NOTE if waits_after_restart else ""),
        "majority": promise.majority,
        "per_key": isinstance(protocol, KeyedProtocol),
        "commands": _command_fields(possible_commands(protocol, level)),
    }


def _command_fields(commands: CommandSupport) -> dict[str, Any]:
    return {
        "possible": list(commands.possible),
        "limited": [{"reason": reason, "names": list(names)} for reason, names in commands.limited],
        "refused": [{"reason": reason, "names": list(names)} for reason, names in commands.refused],
    }


def without_transactions(explained: dict[str, Any], reason: str) -> dict[str, Any]:
    """Correct the explanation of a keyspace in an external backend that has only commands on one key."""
    commands = possible_commands(load()[ENGINE], explained["level"], reason)
    return {**explained, "commands": _command_fields(commands), "no_transactions": reason}


def describe_backend_shards(name: str, shards: int) -> str:
    """Say what several shards cost a keyspace in an external backend."""
    return (
        f"with {shards} shards, a transaction, a script or a command such as MSET fails with CROSSSLOT "
        f"unless all its keys are in one shard; to avoid that, run `comity keyspace alter {name} --shards 1`"
    )


def with_backend_findings(explained: dict[str, Any], engine: Engine) -> dict[str, Any]:
    """Extend an explanation with what the external backend's configuration implies. Raises `EngineError`."""
    found = engine.inspect()
    if not engine.abilities.transaction_rows:
        explained = without_transactions(explained, "the driver cannot change several keys atomically")
    loss = {**explained["loss"], "possible": found.loses, "text": found.loss}
    return {**explained, "loss": loss, "engine": {**found._asdict(), "abilities": engine.abilities._asdict()}}


def with_backend_error(explained: dict[str, Any], error: Exception) -> dict[str, Any]:
    """Mark an explanation's durability as unknown, because the external backend could not be inspected."""
    text = f"unknown, because the external backend could not be inspected: {error}"
    return {**explained, "loss": {**explained["loss"], "possible": True, "text": text}}


def _level_details(promise: Guarantees, level: str, replicas: int) -> dict[str, Any]:
    """Return the PACELC class, quorums, round trips and availability of one consistency level."""
    service = promise.at(level)
    reads, writes = pacelc_classes(promise, level)
    return {
        "reads": reads,
        "writes": writes,
        "read_quorum": service.read_quorum,
        "write_quorum": service.write_quorum,
        "read_round_trips": list(service.read_round_trips),
        "write_round_trips": list(service.write_round_trips),
        "stale": service.stale,
        "minority": {
            "reads": promise.on_minority(level, replicas, writes=False),
            "writes": promise.on_minority(level, replicas, writes=True),
        },
        "majority": {
            "reads": promise.on_majority(level, replicas, writes=False),
            "writes": promise.on_majority(level, replicas, writes=True),
        },
    }


def pacelc_classes(promise: Guarantees, level: str) -> tuple[str, str]:
    """Return the PACELC classes, such as "PC/EL", of reads and of writes at a consistency level.

    They can differ: a keyspace whose writes wait for other replicas may still serve weaker reads locally.
    """
    service = promise.at(level)
    read_partition = "A" if service.reads == ANYWHERE and service.stale else promise.partition
    read_else = "L" if service.stale else promise.otherwise
    cheaper = service.write_round_trips < promise.write_round_trips
    write_else = "L" if cheaper else promise.otherwise
    return f"P{read_partition}/E{read_else}", f"P{promise.partition}/E{write_else}"


# -- text output


def as_text(explained: Mapping[str, Any]) -> str:
    """Format the result of `explain` in `WIDTH` columns: a summary of at most ten lines, then the details."""
    level = explained["level"]
    here = explained["at"][level]
    foreign = explained["replication"] == ENGINE
    lines = [
        *_summary(explained),
        "",
        "details",
        *_format_row("mode", explained["summary"]),
    ]
    if explained["options"]:
        options_text = ", ".join(
            f"{name} = {_format_option_value(value)}" for name, value in explained["options"].items()
        )
        lines += _format_row("options", options_text)
    lines += _format_row("PACELC", _pacelc_text(explained, here))
    if foreign:
        lines += _backend_rows(explained["engine"]) if "engine" in explained else []
        lines += _format_row("round trips", BACKEND_ROUND_TRIPS)
        lines += _format_row(
            "copies", "only in the external backend; the nodes and `comity backup` hold no copy"
        )
    else:
        lines += _format_row("quorums", _quorums_text(explained, here))
        lines += _format_row("round trips", _round_trips_text(here))
        lines += _format_row("tolerates", _fault_tolerance_text(explained))
    lines += _format_row("data loss", _data_loss_text(explained))
    lines += _format_row("stale reads", explained["staleness"])
    lines += _format_row("order", ORDER)
    lines += _format_row("during a network partition", "")
    for side in ("minority", "majority"):
        text = explained[side]
        lines += _format_row("  " + side, f"{_availability_text(here[side])}. {text[0].upper()}{text[1:]}")
    if explained["failover_ns"]:
        lines += _format_row("failover time", _failover_time(explained))
    if explained["clocks"]:
        lines += _format_row("clocks", f"{explained['clocks']}")
    if explained.get("trust"):
        lines += _format_row("trust", explained["trust"])
    lines += _format_row("ACLs", ACL_BEHAVIOUR[explained["cap"]])
    lines += _warning_rows(explained)
    lines += [
        "",
        *_format_row(
            "levels", f"the default is {level}; a connection can select another with COMITY.CONSISTENCY"
        ),
    ]
    for each in LEVELS:
        if each in explained["at"]:
            lines += _format_row("  " + each, _level_text(explained["at"][each]))
        else:
            lines += _format_row(
                "  " + each, f"not supported: {explained['refusals'].get(each, 'the mode lacks this level')}"
            )
    lines += ["", "commands", *_command_lines(explained)]
    return "\n".join(lines) + "\n"


def as_summary(explained: Mapping[str, Any]) -> str:
    """Format only the summary of `as_text`, with the details that warn of something."""
    lines = _summary(explained) + _warning_rows(explained)
    if explained["replication"] == ENGINE:
        lines += _format_row("data loss", _data_loss_text(explained))
        for remark in explained.get("engine", {}).get("remarks", ()):
            lines += _format_row("note", remark)
    return "\n".join(lines) + "\n"


def _warning_rows(explained: Mapping[str, Any]) -> list[str]:
    warnings = explained.get("ineffective_settings", ())
    return [line for sentence in warnings for line in _format_row("warning", sentence)]


def _summary(explained: Mapping[str, Any]) -> list[str]:
    """Format a title and the main guarantees at the keyspace's default level, one line each."""
    level, replicas = explained["level"], explained["replicas"]
    here = explained["at"][level]
    title = f"keyspace {explained['name']}" if explained["name"] else "a keyspace"
    foreign = explained["replication"] == ENGINE
    replicas_text = f"through {counted(replicas, 'node')}" if foreign else counted(replicas, "replica")
    lines = [f"{title}: {explained['replication']}, {level}, {replicas_text}"]
    reads = "always see the latest acknowledged write"
    if replicas > 1 and here["stale"]:
        reads = "may be stale"
    elif replicas > 1 and explained["options"].get("lease_reads"):
        reads = "see the latest acknowledged write, unless a clock drifts too much"
    lines += _format_row("reads", reads)
    if foreign:
        lines += _format_row("durability", "depends on the external backend")
        lines += _format_row("availability", BACKEND_AVAILABILITY)
        if reason := explained.get("no_transactions"):
            lines += _format_row("transactions", f"none, nor scripts or CLIENT ONCE: {reason}")
        elif (shards := explained.get("shards", 1)) > 1:
            lines += _format_row("transactions", describe_backend_shards(explained["name"], shards))
    else:
        faults = counted(explained["crash_faults"], "crashed replica")
        if explained["byzantine_faults"]:
            faults += f" or {counted(explained['byzantine_faults'], 'Byzantine replica')}"
        lines += _format_row(
            "durability",
            "acknowledged writes can be lost or overwritten"
            if explained["loss"]["possible"]
            else "acknowledged writes survive crashes and partitions",
        )
        lines += _format_row("availability", f"tolerates {faults}")
        if explained["replicas"] > 1:
            lines += _format_row("partition", f"minority side: {_availability_text(here['minority'])}")
    lines += _format_row("commands", _command_counts(explained["commands"]))
    if warnings := explained.get("ineffective_settings"):
        lines += _format_row("warnings", f"{len(warnings)} about settings that have no effect; see below")
    return lines


def _command_counts(commands: Mapping[str, Any]) -> str:
    limited, refused = (
        sum(len(group["names"]) for group in commands[what]) for what in ("limited", "refused")
    )
    if not limited and not refused:
        return "all data commands are supported"
    return f"{len(commands['possible'])} supported, {limited} limited, {refused} not supported"


def _backend_rows(found: Mapping[str, Any]) -> list[str]:
    can = found["abilities"]
    settings = ", ".join(f"{name} = {value or 'none'}" for name, value in found["settings"].items())
    caches = "receive invalidations" if can["watch"] else "cache nothing: the backend cannot report changes"
    limits = f"{can['key_bytes']:,} bytes per key, {can['value_bytes']:,} bytes per value"
    if can.get("collection_bytes"):
        limits += f", {can['collection_bytes']:,} bytes per collection"
    if can.get("transaction_rows"):
        limits += f", {can['transaction_rows']:,} rows and {can['transaction_bytes']:,} bytes per transaction"
    return [
        *_format_row("backend", f"{found['version']}: {settings}"),
        *_format_row("  limits", limits),
        *_format_row("  caches", f"clients with CLIENT TRACKING {caches}"),
        *(line for remark in found["remarks"] for line in _format_row("  note", remark)),
    ]


def _format_row(label: str, text: str) -> list[str]:
    if not text:
        return [label]
    return textwrap.wrap(
        text,
        WIDTH,
        initial_indent=f"{label:{LABEL_WIDTH}} ",
        subsequent_indent=" " * (LABEL_WIDTH + 1),
        break_on_hyphens=False,
    )


def _wrapped(text: str, indent: str) -> list[str]:
    return textwrap.wrap(text, WIDTH, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)


def _format_option_value(value: Any) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _pacelc_text(explained: Mapping[str, Any], here: Mapping[str, Any]) -> str:
    labels = {
        "PC": "consistent during a partition",
        "PA": "available during a partition",
        "EC": "consistent otherwise",
        "EL": "low latency otherwise",
    }
    partition, otherwise = explained["pacelc"].split("/")
    text = f"{explained['pacelc']}, {labels[partition]}, {labels[otherwise]}: {explained['reason']}"
    weaker = [
        f"{explained['level']} {what} are {here[what]}"
        for what in ("reads", "writes")
        if here[what] != explained["pacelc"]
    ]
    return f"{text}. However, {' and '.join(weaker)}" if weaker else text


def _quorums_text(explained: Mapping[str, Any], here: Mapping[str, Any]) -> str:
    held = explained["holders"]
    of = counted(held, "replica")
    text = f"a read waits for {here['read_quorum']}, a write for {here['write_quorum']} of {of}"
    if held != explained["replicas"]:
        text += f" of its key, out of {explained['replicas']} nodes"
    return text


def _round_trips_text(here: Mapping[str, Any]) -> str:
    return (
        f"{format_range(here['read_round_trips'])} per read and "
        f"{format_range(here['write_round_trips'])} per write, "
        "between replicas, when no node has failed"
    )


def format_range(round_trips: RoundTrips | list[float]) -> str:
    """Format a (minimum, maximum) pair as "1" or "1 to 2"."""
    low, high = round_trips
    return f"{low:g}" if low == high else f"{low:g} to {high:g}"


def _fault_tolerance_text(explained: Mapping[str, Any]) -> str:
    crashes = explained["crash_faults"]
    text = (
        f"{counted(crashes, 'crashed replica')}, "
        f"{counted(explained['byzantine_faults'], 'Byzantine replica')}"
    )
    if explained["control_group"] and explained["replicas"] > 1:
        voters = explained["voters"]
        text += (
            f"; failover relies on the metadata group, which needs {voters // 2 + 1} of its "
            f"{counted(voters, 'voter')}"
        )
    return text


def _data_loss_text(explained: Mapping[str, Any]) -> str:
    loss: str = explained["loss"]["text"]
    return loss


def _availability_text(side: Mapping[str, str]) -> str:
    templates = {"yes": "{} served", "no": "{} rejected", "some": "{} sometimes served"}
    if side["reads"] == side["writes"]:
        return templates[side["reads"]].format("reads and writes")
    return ", ".join(templates[side[what]].format(what) for what in ("reads", "writes"))


def _failover_time(explained: Mapping[str, Any]) -> str:
    text = f"up to about {spelled(explained['failover_ns'])}"
    if explained["control_group"]:
        text += ", after the metadata group has detected the failure"
    return text


def _level_text(here: Mapping[str, Any]) -> str:
    reads, writes = (format_range(here[f"{what}_round_trips"]) for what in ("read", "write"))
    stale = ", may be stale" if here["stale"] else ""
    return f"reads {here['reads']}, round trips {reads}{stale}; writes {here['writes']}, round trips {writes}"


def _command_lines(explained: Mapping[str, Any]) -> list[str]:
    commands = explained["commands"]
    lines = _wrapped("supported: " + " ".join(commands["possible"]), "  ")
    for what, label in (("limited", "limited"), ("refused", "not supported")):
        for group in commands[what]:
            lines += _wrapped(f"{label}: {' '.join(group['names'])}: {group['reason']}", "  ")
    note = (
        "Across shards or keyspaces, MGET, EXISTS, TOUCH, DEL and UNLINK are atomic only if they are "
        "linearizable and a transaction could use their keys."
    )
    return [*lines, *_wrapped(note, "  ")]
