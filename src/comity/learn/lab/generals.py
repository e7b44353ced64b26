"""Two generals (Akkoyunlu, Ekanadham & Huber 1975; Gray 1978): no number of acknowledgements is enough.

The first general sends an order, and each messenger that arrives is answered by another, up to a limit. A
general knows only how many messengers have arrived, so a rule maps that count to "attack or not".
"""

from itertools import product

Rule = tuple[bool, ...]
"""Whether a general attacks, indexed by the number of messengers that have reached that general."""


def attacks(first: Rule, second: Rule, arrived: int) -> tuple[bool, bool]:
    """Return whether each general attacks when `arrived` messengers get through and the next is lost."""
    return first[arrived // 2], second[(arrived + 1) // 2]


def count_rule_pairs(messengers: int) -> dict[str, int]:
    """Count the pairs of rules that are safe, useful, and both.

    A pair is safe if neither general ever attacks alone. It is useful if both attack when all messengers
    arrive, and the second does not attack without having received the order.
    """
    counts = {"messengers": messengers, "pairs_of_rules": 0, "safe": 0, "useful": 0, "both": 0}
    rules = [product((False, True), repeat=most + 1) for most in (messengers // 2, (messengers + 1) // 2)]
    for first, second in product(*rules):
        runs = [attacks(first, second, arrived) for arrived in range(messengers + 1)]
        safe, useful = all(a == b for a, b in runs), all(runs[-1]) and not second[0]
        counts["pairs_of_rules"] += 1
        counts["safe"] += safe
        counts["useful"] += useful
        counts["both"] += safe and useful
    return counts
