"""Parses an expression into a function of a row.

Precedence is that of RediSearch 2.10, not of mathematics: `^` binds like `*`, `&&` like `||`, and `!` negates
a whole comparison. A run of operators of one level is a loop, so only parentheses, calls and `!` nest.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import NamedTuple

from comity.store.errors import CommandError
from comity.store.search.expressions.functions import FUNCTIONS
from comity.store.search.expressions.operators import OPERATORS
from comity.store.search.expressions.values import (
    VALUE_BYTES,
    Evaluate,
    Meter,
    Row,
    Value,
    is_true,
    plain,
    size_of,
)
from comity.store.search.options import over_limit, shown, unsupported

MAX_TOKENS = 16_384
"""The tokens in all expressions of one command."""
MAX_NESTING = 64

_TOKEN = re.compile(
    rb"""(?P<number>-?\d++(?:\.\d++)?(?:[eE]-?\d++)?|[+-]?inf\b)
    |(?P<property>@(?:[\w\x80-\xff]|\\[\W_])++)
    |(?P<symbol>[A-Za-z]\w*+)
    |(?P<string>"(?:[^"\\\n]|\\.)*+"|'(?:[^'\\\n]|\\.)*+')
    |(?P<mark>[=!<>]=|&&|\|\||["'].*|\S)""",
    re.VERBOSE | re.DOTALL,
)
_ESCAPE = re.compile(rb"\\([\s!-/:-@\[-`{-~])")
_LEVELS = (b"&&", b"||"), (b"==", b"!=", b"<", b"<=", b">", b">="), (b"+", b"-"), (b"*", b"/", b"%", b"^")
_UNSUPPORTED = b"matched_terms", b"case"
_NO_VALUE = b"Could not find the value for a parameter name, consider using EXISTS if applicable for %b"


class Expression(NamedTuple):
    """A parsed expression."""

    root: Evaluate
    meter: Meter
    """Has the work of the last evaluation."""
    tokens: int
    length: int

    def evaluate(self, row: Row) -> Value:
        """Return the value for a row, or raise `CommandError`."""
        self.meter.used_bytes = self.length + VALUE_BYTES * self.tokens
        self.meter.time_formats.clear()
        return self.root(row)


def parse_expression(text: bytes, slot_of: Callable[[bytes], int], earlier_tokens: int = 0) -> Expression:
    """Parse a text, or raise `CommandError`. `slot_of` finds a property by its name."""
    found = islice(_TOKEN.finditer(text), MAX_TOKENS + 1)
    tokens = [_Token(each.lastgroup or "", each[0], each.start()) for each in found]
    if earlier_tokens + len(tokens) > MAX_TOKENS:
        raise over_limit(b"the number of tokens in expressions", MAX_TOKENS)
    parser = _Parser([_Token("end", b"", len(text)), *reversed(tokens)], slot_of, Meter())
    root = parser.run(0, 0)
    parser.expect(b"")
    return Expression(root, parser.meter, len(tokens), len(text))


class _Token(NamedTuple):
    kind: str
    text: bytes
    offset: int

    def error(self) -> CommandError:
        return CommandError(b"Syntax error at offset %d near '%b'" % (self.offset, shown(self.text)))


@dataclass(slots=True)
class _Property:
    name: bytes
    slot: int
    meter: Meter

    def __call__(self, row: Row) -> Value:
        if self.slot not in row:
            raise CommandError(_NO_VALUE % shown(self.name))
        self.meter.add(size_of(value := row[self.slot]))
        return value

    def exists(self, row: Row) -> Value:
        return float(self.slot in row)


def _constant(value: Value) -> Evaluate:
    return lambda _: value


def _fold(first: Evaluate, rest: list[tuple[bytes, Evaluate]], row: Row) -> Value:
    value = first(row)
    for mark, operand in rest:
        if mark == b"&&":
            value = float(is_true(value) and is_true(operand(row)))
        elif mark == b"||":
            value = float(is_true(value) or is_true(operand(row)))
        else:
            value = OPERATORS[mark](value, operand(row))
    return value


def _call(name: bytes, arguments: list[Evaluate], meter: Meter, row: Row) -> Value:
    function, values = FUNCTIONS[name], [plain(argument(row)) for argument in arguments]
    if not all(map(isinstance, values, function.types)):
        raise CommandError(b"Invalid type for an argument of function '%b'" % name)
    result = function.call(meter, *values) if function.is_metered else function.call(*values)
    meter.add(size_of(result))
    return result


@dataclass
class _Parser:
    tokens: list[_Token]
    """Those that have not been read, last first."""
    slot_of: Callable[[bytes], int]
    meter: Meter

    def expect(self, text: bytes) -> None:
        if (token := self.tokens.pop()).text != text:
            raise token.error()

    def run(self, level: int, depth: int) -> Evaluate:
        """Read operands that the operators of one of the `_LEVELS` join."""
        if level == len(_LEVELS):
            return self._operand(depth)
        first, rest = self.run(level + 1, depth), []
        while self.tokens[-1].text in _LEVELS[level]:
            rest.append((self.tokens.pop().text, self.run(level + 1, depth)))
        return partial(_fold, first, rest) if rest else first

    def _operand(self, depth: int) -> Evaluate:
        if depth > MAX_NESTING:
            raise over_limit(b"the nesting of an expression", MAX_NESTING)
        match token := self.tokens.pop():
            case "number", text, _:
                return _constant(float(text))
            case "mark", b"-", _ if self.tokens[-1].kind == "number":
                return _constant(-float(self.tokens.pop().text))
            case "string", text, _:
                return _constant(b"".join(_ESCAPE.split(text[1:-1])))
            case "property", text, _:
                return _Property(text[1:], self.slot_of(text[1:]), self.meter)
            case "symbol", text, _:
                return self._symbol(text, depth)
            case "mark", b"!", _:
                negated = self.run(1, depth + 1)
                return lambda row: float(not is_true(negated(row)))
            case "mark", b"(", _:
                inner = self.run(0, depth + 1)
                self.expect(b")")
                return inner
            case _:
                raise token.error()

    def _symbol(self, text: bytes, depth: int) -> Evaluate:
        if self.tokens[-1].text != b"(":
            if text != b"NULL":
                raise CommandError(b"Unknown symbol '%b'" % shown(text))
            return _constant(None)
        if (name := text.lower()) in _UNSUPPORTED:
            raise unsupported(name, b"compute it in the application")
        if name not in FUNCTIONS:
            raise CommandError(b"Unknown function name '%b'" % shown(text))
        arguments: list[Evaluate] = []
        self.expect(b"(")
        while self.tokens[-1].text != b")":
            if arguments:
                self.expect(b",")
            arguments.append(self.run(0, depth + 1))
        self.expect(b")")
        if not FUNCTIONS[name].required <= len(arguments) <= len(FUNCTIONS[name].types):
            raise CommandError(b"Invalid arguments for function '%b'" % name)
        if name == b"exists" and isinstance(arguments[0], _Property):
            return arguments[0].exists
        return partial(_call, name, arguments, self.meter)
