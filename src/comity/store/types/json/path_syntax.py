"""The parser of paths: the grammar of RFC 9535, and the looser forms that RedisJSON accepts."""

import re
from collections.abc import Callable

from comity.store.errors import CommandError, LimitError
from comity.store.old_formats import WITH_ABORTING_LIMITS
from comity.store.types.json import documents
from comity.store.types.json.regexes import OPERATOR, REGEX_FUNCTIONS, RegexTest
from comity.store.types.json.selectors import (
    FUNCTIONS,
    Call,
    Child,
    Comparison,
    Constant,
    Filter,
    Junction,
    Not,
    Operand,
    Query,
    Segment,
    Selector,
    Slice,
    Test,
    Wildcard,
)

MAX_NESTING = 32
"""How deep filters, parentheses and function calls may be nested."""

_SPACE = re.compile(rb"[ \t\r\n]*")
_NAME = re.compile(rb"[-0-9A-Za-z_`+#%$^/:~\x80-\xff]+")
_INTEGER = re.compile(rb"-?(?:0|[1-9][0-9]*)")
_CONSTANT = re.compile(rb"true|false|null|-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?")
_STRING = re.compile(rb""""(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'""", re.DOTALL)
_NOT_AS_IN_JSON = re.compile(rb'\\.|["\x00-\x1f]', re.DOTALL)
_FUNCTION = re.compile(rb"([a-z][a-z0-9_]*)\(")
_RELATION = re.compile(rb"[=!<>]=|[<>]|=~")
_NO_PATTERNS = b"regular expressions (=~, match and search) are not supported"
"""A script can store this reply, so it stays as it is for older formats."""


def _as_in_json(match: re.Match[bytes]) -> bytes:
    if match[0] == b"\\'":
        return b"'"
    return match[0] if len(match[0]) == 2 else b"\\u%04x" % match[0][0]


class _Parser:
    """A recursive descent parser. Each method reads one rule of the grammar."""

    def __init__(self, text: bytes, added_bytes: int, allows_regexes: bool) -> None:
        self.allows_regexes, self.has_regexes = allows_regexes, False
        self.text = text
        self.added_bytes = added_bytes
        self.position = 0
        self.nesting = 0
        self.visits = 0
        """The work of one test of the filter that is being read."""

    def error(self, reason: bytes, position: int | None = None) -> CommandError:
        offset = (self.position if position is None else position) - self.added_bytes
        return CommandError(b"ERR invalid JSON path: %b at position %d" % (reason, max(offset, 0) + 1))

    def take(self, pattern: re.Pattern[bytes]) -> re.Match[bytes] | None:
        if match := pattern.match(self.text, self.position):
            self.position = match.end()
        return match

    def accept(self, token: bytes) -> bool:
        """Skip white space, and then `token` if it follows."""
        self.take(_SPACE)
        found = self.text.startswith(token, self.position)
        if found:
            self.position += len(token)
        return found

    def expect(self, token: bytes) -> None:
        if not self.accept(token):
            raise self.error(b"expected '%b'" % token)

    def nested[T](self, read: Callable[[], T]) -> T:
        if self.nesting == MAX_NESTING:
            error = self.error(b"more than %d levels of nesting" % MAX_NESTING)
            raise LimitError(error.text, WITH_ABORTING_LIMITS)
        self.nesting += 1
        result = read()
        self.nesting -= 1
        return result

    def path(self) -> tuple[Segment, ...]:
        try:
            self.text.decode()
        except UnicodeDecodeError as error:
            raise self.error(b"invalid UTF-8", error.start) from None
        self.expect(b"$")
        segments = self.segments()
        if self.position < len(self.text):
            raise self.error(b"expected '.' or '['")
        return segments

    def segments(self) -> tuple[Segment, ...]:
        segments: list[Segment] = []
        while True:
            descends = self.accept(b"..")
            has_dot = descends or self.accept(b".")
            if self.accept(b"["):
                selectors = [self.selector()]
                while self.accept(b","):
                    selectors.append(self.selector())
                self.expect(b"]")
            elif not has_dot:
                return tuple(segments)
            elif self.accept(b"*"):
                selectors = [Wildcard()]
            elif name := self.take(_NAME):
                selectors = [Child(name[0].decode())]
            else:
                raise self.error(b"expected a name, '*' or '['")
            segments.append(Segment(tuple(selectors), descends))

    def selector(self) -> Selector:
        if self.accept(b"*"):
            return Wildcard()
        if self.accept(b"?"):
            outer_visits, self.visits = self.visits, 0
            selector = Filter(self.nested(self.disjunction), self.visits)
            self.visits = outer_visits
            return selector
        if (name := self.string()) is not None:
            return Child(name)
        start = self.integer()
        if self.accept(b":"):
            return Slice(start, self.integer(), self.integer() if self.accept(b":") else None)
        if start is None:
            raise self.error(b"expected an index, a slice, a quoted name, '*' or '?'")
        return Child(start)

    def integer(self) -> int | None:
        self.take(_SPACE)
        digits = self.take(_INTEGER)
        return int(digits[0][:18]) if digits else None  # What remains is beyond any array too.

    def string(self) -> str | None:
        if not self.text.startswith((b'"', b"'"), self.position):
            return None
        quoted = self.take(_STRING)
        if not quoted:
            raise self.error(b"unterminated string")
        try:
            return str(documents.parse(b'"%b"' % _NOT_AS_IN_JSON.sub(_as_in_json, quoted[0][1:-1])))
        except CommandError:
            raise self.error(b"invalid escape in the string", quoted.start()) from None

    def disjunction(self) -> Test:
        alternatives: list[Test] = []
        while not alternatives or self.accept(b"||"):
            tests = [self.test()]
            while self.accept(b"&&"):
                tests.append(self.test())
            alternatives.append(Junction(tuple(tests), False) if len(tests) > 1 else tests[0])
        return Junction(tuple(alternatives), True) if len(alternatives) > 1 else alternatives[0]

    def test(self) -> Test:
        self.visits += 1
        if self.accept(b"!"):
            return Not(self.nested(self.test))
        if self.accept(b"("):
            test = self.nested(self.disjunction)
            self.expect(b")")
            return test
        for name in REGEX_FUNCTIONS if self.allows_regexes else ():
            if self.accept(name.encode() + b"("):
                subject = self.operand()
                self.expect(b",")
                test = self.regex_test(name, subject)
                self.expect(b")")
                return test
        left = self.operand()
        self.take(_SPACE)
        relation = self.take(_RELATION)
        if not relation:
            if isinstance(left, Query):
                return left
            raise self.error(b"expected a comparison")
        if relation[0] == b"=~":
            if not self.allows_regexes:
                raise self.error(_NO_PATTERNS, relation.start())
            return self.regex_test(OPERATOR, left)
        if relation[0] == b"!=":
            return Not(Comparison(left, "==", self.operand()))
        return Comparison(left, relation[0].decode(), self.operand())

    def regex_test(self, name: str, subject: Operand) -> Test:
        self.has_regexes = True
        return RegexTest(name, subject, self.operand())

    def operand(self) -> Operand:
        self.visits += 1
        if (is_relative := self.accept(b"@")) or self.accept(b"$"):
            segments = self.segments()
            self.visits += len(segments)
            steps = tuple([segment.only_step for segment in segments])
            return Query(is_relative, segments, None if None in steps else steps)
        if (string := self.string()) is not None:
            return Constant(string)
        if function := self.take(_FUNCTION):
            name = function[1].decode()
            if name not in FUNCTIONS:
                reason = b"the supported functions are count, length and value"
                if self.allows_regexes:
                    reason += b", and the tests match and search"
                elif name in REGEX_FUNCTIONS:
                    reason = _NO_PATTERNS
                raise self.error(reason, function.start())
            call = Call(name, self.nested(self.operand))
            self.expect(b")")
            return call
        constant = self.take(_CONSTANT)
        if not constant:
            raise self.error(b"expected '@', '$', a string, a number, true, false or null")
        try:
            return Constant(documents.parse(constant[0]))
        except CommandError:
            raise self.error(b"number out of range", constant.start()) from None


def is_legacy(text: bytes) -> bool:
    """Whether a path has the syntax of RedisJSON 1, which lacks the `$`. There, `$ref` is a member's name."""
    return not (text.startswith(b"$") and text[1:2] in b".[ \t\r\n")


def parse_segments(text: bytes, allows_regexes: bool) -> tuple[tuple[Segment, ...], bool]:
    """Return the segments of a path of either syntax, and whether it has regular expressions.

    Raise `CommandError`, in which a position counts bytes from 1.
    """
    if text == b".":
        return (), False
    added = b"" if not is_legacy(text) else b"$" if text.startswith(b".") else b"$."
    parser = _Parser(added + text, len(added), allows_regexes)
    return parser.path(), parser.has_regexes
