"""Generate large valid histories for timing `comity check`: python -m benchmarks.histories KIND
COUNT > FILE.
"""

import argparse
import json
import random
import sys
from collections.abc import Iterator
from typing import Any

CLIENTS = 8
KEYS = 10_000
ELEMENTS_PER_KEY = 25


def register(rng: random.Random, count: int) -> Iterator[dict[str, Any]]:
    """Yield reads and unique writes of one register. Each operation takes effect at its response."""
    pending: dict[int, int | None] = {}
    state: int | None = None
    begun = 0
    while begun < count or pending:
        idle = [client for client in range(CLIENTS) if client not in pending]
        if idle and begun < count and (not pending or rng.random() < 0.5):
            client = idle[0]
            value = begun if rng.random() < 0.5 else None
            begun += 1
            pending[client] = value
            f = "read" if value is None else "write"
            yield {"process": client, "type": "invoke", "f": f, "key": None, "value": value}
        else:
            client = rng.choice(list(pending))
            value = pending.pop(client)
            f = "read" if value is None else "write"
            state = state if value is None else value
            yield {"process": client, "type": "ok", "f": f, "key": None, "value": state}


def list_append(rng: random.Random, count: int) -> Iterator[dict[str, Any]]:
    """Yield sequential, strictly serializable transactions of one to four reads and appends."""
    lists: dict[str, list[int]] = {}
    element = 0
    for _ in range(count):
        steps: list[list[Any]] = []
        for _ in range(rng.randint(1, 4)):
            key = f"k{element // (4 * ELEMENTS_PER_KEY)}-{rng.randrange(4)}"
            if rng.random() < 0.5:
                steps.append(["r", key, list(lists.get(key, ()))])
            else:
                element += 1
                lists.setdefault(key, []).append(element)
                steps.append(["append", key, element])
        invoked = [[f, key, None if f == "r" else value] for f, key, value in steps]
        event = {"process": rng.randrange(CLIENTS), "f": "txn", "key": None}
        yield {**event, "type": "invoke", "value": invoked}
        yield {**event, "type": "ok", "value": steps}


def registers(rng: random.Random, count: int) -> Iterator[dict[str, Any]]:
    """Yield a `register` history spread over `KEYS` keys, all of which stay in use throughout.

    Half of the operations reuse the previous key, to create contention.
    """
    keys: dict[int, str] = {}
    state: dict[str, int] = {}
    key = "k0"
    for event in register(rng, count):
        if event["type"] == "invoke":
            key = key if rng.random() < 0.5 else f"k{int(rng.random() * KEYS)}"
            event["key"] = keys[event["process"]] = key
        else:
            event["key"] = own = keys[event["process"]]
            if event["f"] == "write":
                state[own] = event["value"]
            event["value"] = state.get(own)
        yield event


KINDS = {"register": register, "registers": registers, "list-append": list_append}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.histories", description=__doc__)
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("count", type=int)
    arguments = parser.parse_args()
    for event in KINDS[arguments.kind](random.Random(1), arguments.count):
        sys.stdout.write(json.dumps(event, separators=(",", ":")) + "\n")


if __name__ == "__main__":
    main()
