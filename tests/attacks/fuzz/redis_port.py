"""Fuzzer input for the Redis port: every command, with arguments generated from its syntax and then
mutated.
"""

from collections.abc import Iterator

from tests.attacks.fuzz.load import KEYSPACES
from tests.attacks.fuzz.mutator import EDGES, Mutator

from comity.replica import SeededRng
from comity.store.command_table import TABLE
from comity.store.introspection.syntax import Argument, parse

FLUSH_COMMANDS = frozenset({b"FLUSHALL", b"FLUSHDB"})
"""Commands that are excluded because they legitimately delete the writers' data."""
KEYS = ("a", "b", "c:d", "", "new:a", "new2:a", *(f"{name}:a" for name in KEYSPACES))
WORDS = (
    "new",
    "new2",
    "x",
    "1",
    "*",
    "linearizable",
    "eventual",
    "raft",
    "gossip",
    "0.1",
    "nan",
    "",
    "a" * 5000,
)


class Commands:
    """A generator of random commands that follow the documented syntax."""

    def __init__(self, rng: SeededRng) -> None:
        self.rng = rng
        self.all = [
            (command.title.split(), parse(command.syntax))
            for entry in TABLE.values()
            for command in (entry, *entry.subcommands)
            if command.name not in FLUSH_COMMANDS and entry.name != b"COMITY.WRITES"  # It would stop writes.
        ]

    def one(self) -> list[bytes]:
        """Return a random command whose arguments mostly have the right types."""
        name, arguments = self.rng.pick(self.all)
        words = [*name, *(word for argument in arguments for word in self._words(argument))]
        return [word.encode() for word in words]

    def _words(self, argument: Argument) -> list[str]:
        rng = self.rng
        if "optional" in argument.flags and rng.chance(0.5):
            return []
        times = 1 + rng.below(4) if "multiple" in argument.flags else 1
        found: list[str] = []
        for _ in range(times):
            if argument.token:
                found.append(argument.token)
            if argument.kind == "oneof":
                found += self._words(rng.pick(argument.parts))
            elif argument.kind == "block":
                found += [word for part in argument.parts for word in self._words(part)]
            elif argument.kind == "key":
                found.append(rng.pick(KEYS))
            elif argument.name == "command":
                found.append(rng.pick(self.all)[0][0])
            elif argument.kind in {"integer", "unix-time"}:
                found.append(str(rng.pick((rng.below(100), rng.pick(EDGES)))))
            elif argument.kind != "pure-token":
                found.append(rng.pick(WORDS))
        return found


def encoded(words: list[bytes]) -> bytes:
    """Encode a command as a RESP array."""
    return b"*%d\r\n%b" % (len(words), b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words))


def conversations(seed: int) -> Iterator[list[bytes]]:
    """Yield, for one connection at a time, the chunks to send."""
    rng = SeededRng(seed, "redis port")
    changes, commands = Mutator(rng), Commands(rng)
    while True:
        requests = []
        for _ in range(1 + rng.below(8)):
            words = commands.one()
            if rng.chance(0.2):
                place = rng.below(len(words))
                words[place] = changes.damaged(words[place])
            inline = rng.chance(0.2)
            requests.append(b" ".join(words) + b"\r\n" if inline else encoded(words))
        if rng.chance(0.1):
            requests *= 50
        data = b"".join(requests)
        if rng.chance(0.4):
            data = changes.damaged(data)
        if rng.chance(0.05):
            data = changes.noise(4000)
        yield changes.pieces(data)
