from functools import cache
from math import inf
from typing import Any


def linearizable(history: list[dict[str, Any]]) -> bool:
    @cache
    def search(left: tuple[int, ...], held: int) -> bool:
        horizon = min((history[place]["end"] or inf for place in left), default=inf)
        if horizon == inf:
            return True
        for place in left:
            o = history[place]
            if o["start"] > horizon:
                break
            result = {"read": held, "write": None, "cas": held == o["expected"]}[o["kind"]]
            after = o["value"] if o["kind"] == "write" or result is True else held
            fits = o["end"] is None or result == o["result"]
            if fits and search(tuple(each for each in left if each != place), after):
                return True
        return False

    return search(tuple(range(len(history))), 0)
