"""Parses a command's usage string into the argument tree that COMMAND DOCS returns.

    key                      an argument        [x]     optional
    EX seconds               token and value    x...    repeated
    NX|XX                    alternatives       {x y}   a block
Upper-case words are literal tokens; anything else names a value.
"""

import re
from dataclasses import dataclass, replace

_TOKEN = re.compile(r"\.\.\.|[][{}|]|[^][{}|\s.]+(?:\.[^][{}|\s.]+)*")

_KINDS = {
    "key": "key",
    "newkey": "key",
    "source": "key",
    "destination": "key",
    "key1": "key",
    "key2": "key",
    "stored": "key",
    "pattern": "pattern",
    "unix-time-seconds": "unix-time",
    "unix-time-milliseconds": "unix-time",
    **dict.fromkeys(
        (
            "seconds",
            "milliseconds",
            "start",
            "end",
            "offset",
            "decrement",
            "cursor",
            "count",
            "index",
            "sequence",
            "numkeys",
            "limit",
            "len",
            "rank",
        ),
        "integer",
    ),
    "protover": "integer",
    "destination-db": "integer",
}


@dataclass(frozen=True, slots=True)
class Argument:
    """One argument of a command, as COMMAND DOCS describes it."""

    name: str
    kind: str
    """One of "key", "string", "integer", "pattern", "unix-time", "pure-token", "oneof" or "block"."""
    token: str = ""
    """The literal keyword that precedes the value, such as EX."""
    flags: tuple[str, ...] = ()
    """Any of "optional" and "multiple"."""
    parts: tuple[Argument, ...] = ()
    """The children of a "oneof" or "block" argument."""
    key_index: int = 0
    """For a key, its position among the command's keys in the usage string."""


class _Reader:
    def __init__(self, syntax: str) -> None:
        self.tokens = _TOKEN.findall(syntax)
        self.position = 0
        self.key_count = 0

    def peek(self) -> str:
        return self.tokens[self.position] if self.position < len(self.tokens) else ""

    def next_token(self) -> str:
        word = self.peek()
        self.position += 1
        return word

    def parse_sequence(self, closing: str) -> list[Argument]:
        """Parse arguments up to the bracket `closing`. Alternatives separated by bars become one "oneof"."""
        choices: list[list[Argument]] = [[]]
        while self.peek() != closing:
            if self.peek() == "":
                raise ValueError(f"the notation ends before {closing!r}")
            if self.peek() == "|":
                self.next_token()
                choices.append([])
                continue
            choices[-1].append(self.parse_argument())
        self.next_token()
        if len(choices) == 1:
            return choices[0]
        parts = tuple(_as_block(choice) for choice in choices)
        return [Argument(_common_name(parts), "oneof", parts=parts)]

    def parse_argument(self) -> Argument:
        word = self.next_token()
        if word == "[":
            argument = _as_block(self.parse_sequence("]"))
            argument = replace(argument, flags=(*argument.flags, "optional"))
        elif word == "{":
            argument = _as_block(self.parse_sequence("}"))
        elif word.isupper():
            following = self.peek()
            if following and following not in "[]{}|..." and not following.isupper():
                argument = replace(self.parse_argument(), token=word)
                if "multiple" in argument.flags:
                    return argument
            else:
                argument = Argument(word.lower(), "pure-token", token=word)
        else:
            kind = _KINDS.get(word, "string")
            argument = Argument(word, kind, key_index=self.key_count)
            self.key_count += kind == "key"
        if self.peek() == "...":
            self.next_token()
            argument = replace(argument, flags=(*argument.flags, "multiple"))
        return argument


def parse(syntax: str) -> list[Argument]:
    """Parse a usage string into its list of arguments."""
    return _Reader(syntax).parse_sequence("")


def _as_block(arguments: list[Argument]) -> Argument:
    if len(arguments) == 1:
        return arguments[0]
    return Argument("-".join(part.name for part in arguments), "block", parts=tuple(arguments))


def _common_name(parts: tuple[Argument, ...]) -> str:
    return "-or-".join(part.name for part in parts) if len(parts) <= 2 else "choice"
