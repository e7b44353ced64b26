"""Simulator cases in which a Raft keyspace migrates repeatedly."""

import msgspec

from comity.replica import SeededRng
from comity.simulator.generate import case_of
from comity.simulator.settings import Case, Fault


def case_with_migrations(seed: int, nodes: int = 5, duration_ms: int = 8000) -> Case:
    """Return the seed's case with migrations added and log corruption removed, which a small group rarely
    survives.
    """
    case = case_of(seed, nodes=nodes, duration_ms=duration_ms, per_second=50, protocol="raft-keyspace")
    stream = SeededRng(seed, "moves")
    faults = [fault for fault in case.faults if fault.kind != "rot"]
    at_ms = 300
    while at_ms < duration_ms - 500:
        count = stream.pick((3, 3, 4, 5, 1, 2))
        replicas = stream.shuffled(list(range(1, nodes + 1)))[:count]
        faults.append(Fault(at_ms=at_ms, kind="alter", nodes=tuple(sorted(replicas))))
        at_ms += stream.pick((100, 400, 900, 1500))
    return msgspec.structs.replace(
        case,
        settings=msgspec.structs.replace(case.settings, misdirect=0.0),
        faults=tuple(sorted(faults, key=lambda fault: fault.at_ms)),
    )
