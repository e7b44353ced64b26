"""Every command of the table, with arguments that are generated from its syntax."""

import random
from collections.abc import Iterator, Mapping, Sequence

from comity.store.command import Command
from comity.store.command_table import TABLE
from comity.store.introspection.syntax import Argument, parse

Words = Mapping[str, Sequence[str]]
"""The choices for each argument, by its name. "key" stands for every key, and "" for any other argument."""


def arguments(syntax: Sequence[Argument], choices: Words, rng: random.Random, share: float) -> list[str]:
    """Generate arguments that have about this share of the optional parts."""
    words = []
    for each in syntax:
        if ("optional" in each.flags and rng.random() >= share) or each.token == "RESET":
            continue
        words += [each.token] * bool(each.token)
        if each.parts:
            parts = [rng.choice(each.parts)] if each.kind == "oneof" else each.parts
            words += arguments(parts, choices, rng, share)
        elif each.kind != "pure-token":
            words.append(rng.choice(choices.get("key" if each.kind == "key" else each.name, choices[""])))
    return words


def every_command(choices: Words, samples: int) -> Iterator[tuple[Command, tuple[str, ...]]]:
    """Yield each command and subcommand with its words, in up to `samples` different forms."""
    rng = random.Random(1)
    for container in TABLE.values():
        for entry in container.subcommands or (container,):
            syntax, shares = parse(entry.syntax), [at / (samples - 1) for at in range(samples)]
            for words in {tuple(arguments(syntax, choices, rng, share)): 0 for share in shares}:
                yield entry, (*entry.title.split(), *words)
