"""Generators of small random register histories, from nearly consistent to very inconsistent."""

import random

from comity.checkers import Event, EventType, History, HistoryBuilder


def random_history(seed: int, operations: int = 9, reuse: bool = False, quiesce: bool = False) -> History:
    """Return a history with 2 to 4 processes, 1 to 3 keys, unique values, and some fail and info outcomes."""
    rng = random.Random(seed)
    processes = rng.randint(2, 4)
    keys = [None, "y", "z"][: rng.randint(1, 3)]
    total = rng.randint(2, operations)
    stale = rng.choice((0.0, 0.3, 0.8, 1.0))
    reads = rng.choice((1, 2))
    builder = HistoryBuilder(reuse=reuse)
    written: dict[object, list[int | None]] = {key: [None] for key in keys}
    in_flight: dict[int, tuple[str, object, int | None]] = {}
    ended: set[int] = set()
    begun = value = 0
    marked = False
    while begun < total or in_flight:
        if quiesce and not marked and begun > total // 2 and rng.random() < 0.3:
            marked = True
            builder.add(Event("nemesis", EventType.INFO, "quiesce"))
        process = rng.randrange(processes)
        if process in in_flight:
            f, key, argument = in_flight.pop(process)
            outcome = rng.choices(("ok", "info", "fail"), (9, 0.5, 0.5))[0]
            if outcome == "info" and not reuse:
                ended.add(process)
            result = argument
            if f == "read":
                values = written[key]
                result = rng.choice(values) if rng.random() < stale else values[-1]
            elif outcome == "fail" and rng.random() < 0.9:
                written[key] = [v for v in written[key] if v != argument] or [None]
            elif rng.random() < 0.15 and len(written[key]) > 1:
                written[key].insert(1, argument)
            builder.add(Event(process, EventType(outcome), f, key, result))
        elif process not in ended and begun < total:
            begun += 1
            f, key = rng.choice(("write", *["read"] * reads)), rng.choice(keys)
            if f == "write":
                value += 1
                written[key].append(value)
            in_flight[process] = (f, key, value if f == "write" else None)
            builder.add(Event(process, EventType.INVOKE, f, key, value if f == "write" else None))
        elif begun < total and len(ended) == processes:
            processes += 1
        elif rng.random() < 0.02 and begun >= total:
            break
    return builder.build()


def read_write_chain_history(seed: int, writes: int = 4) -> History:
    """Return a non-overlapping history of three processes on two keys, for testing writes-follow-reads.

    Most writes directly follow a read, so their dependencies are known only through reads. Reads may return
    overwritten values.
    """
    rng = random.Random(seed)
    builder = HistoryBuilder()
    written: dict[str, list[int | None]] = {"x": [None], "y": [None]}

    def add(process: int, f: str, key: str, value: int | None, result: int | None) -> None:
        builder.add(Event(process, EventType.INVOKE, f, key, value))
        builder.add(Event(process, EventType.OK, f, key, result))

    value = 0
    while value < writes:
        process, key = rng.randrange(3), rng.choice("xy")
        if rng.random() < 0.9:
            values = written[key]
            add(process, "read", key, None, values[-1] if rng.random() < 0.7 else rng.choice(values))
        if rng.random() < 0.6:
            value += 1
            key = key if rng.random() < 0.5 else rng.choice("xy")
            written[key].append(value)
            add(process, "write", key, value, value)
    for _ in range(2):
        key = rng.choice("xy")
        add(rng.randrange(3), "read", key, None, rng.choice(written[key]))
    return builder.build()
