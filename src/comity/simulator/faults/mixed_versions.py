"""Rolling upgrades: clusters that mix this release with the `previous_release`."""

import msgspec

from comity.replica import SeededRng
from comity.simulator.settings import Fault, Settings

UPGRADE_FAULTS = ("upgrade", "downgrade", "finalize", "configure")
"""The kinds of fault that an upgrade consists of."""


def with_rolling_upgrade(
    stream: SeededRng, settings: Settings, faults: tuple[Fault, ...], nodes: int, duration_ms: int
) -> tuple[Settings, tuple[Fault, ...]]:
    """Return the settings and faults with a rolling upgrade from the previous release added.

    All nodes are upgraded in turn, some are rolled back and upgraded again, and the upgrade is finalized.
    Finalizing is also attempted too early, and configuration changes run throughout. Member removals are
    dropped, because finalizing would not wait for a removed node.
    """
    order = stream.shuffled(list(range(1, nodes + 1)))
    back = stream.shuffled(order)[: 1 + stream.below(nodes)]
    steps = [
        *(("upgrade", node) for node in order[:-1]),
        ("finalize", order[0]),
        ("upgrade", order[-1]),
        *(("downgrade", node) for node in back),
        *(("upgrade", node) for node in stream.shuffled(back)),
        ("finalize", order[0]),
        ("finalize", order[-1]),
    ]
    step_ms = duration_ms // (len(steps) + 2)
    changes = [
        Fault(at_ms=at * step_ms + stream.below(step_ms // 4 + 1), kind=kind, nodes=(node,))
        for at, (kind, node) in enumerate(steps, start=1)
    ]
    changes += [
        Fault(at_ms=at_ms, kind="configure", nodes=(stream.pick(order),), amount=stream.pick((0, order[0])))
        for at_ms in range(duration_ms - step_ms // 2, 0, -2 * step_ms)
    ]
    kept = (fault for fault in faults if fault.kind not in ("remove", "replace"))
    ordered = sorted((*kept, *changes), key=lambda fault: fault.at_ms)
    return msgspec.structs.replace(settings, earlier=tuple(sorted(order))), tuple(ordered)
