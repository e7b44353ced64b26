"""Probes: fixed commands with a known reply, for the rare requests that the generator does not make.

Those of `BESIDE` run on connections of their own while the generated clients work. Those of `ALONE` change
the cluster, so one of them runs after the last round.
"""

import re
import shlex
from importlib.resources import files

from comity.simulator.commands.steps import command
from comity.simulator.settings import Session


def _probe(line: str) -> Session:
    commands, _, reply = line.partition(" => ")
    words = ([word.replace("\\n", "\n") for word in shlex.split(each)] for each in commands.split(" ; "))
    return Session(node=1, steps=tuple(command(*each) for each in words), is_checked=False, last_reply=reply)


def _sections() -> list[tuple[Session, ...]]:
    text = files(__package__).joinpath("probes.txt").read_text("ascii")
    sections = re.split(r"^\[.*\]$", re.sub(r"\n +", " ", text), flags=re.MULTILINE)[1:]
    lines = ([line for line in each.splitlines() if line and line[0] != "#"] for each in sections)
    return [tuple(map(_probe, each)) for each in lines]


BESIDE, ALONE = _sections()
