"""A position in the tokens of a query, from which the parser reads names, numbers and parameters."""

from collections.abc import Callable, Iterator, Mapping

from comity.store.errors import CommandError
from comity.store.search.limits import MAX_QUERY_BYTES
from comity.store.search.options import over_limit, shown
from comity.store.search.query_lexer import TOKENS_PER_REPORT, Token, tokens_of, unescaped
from comity.store.search.tokens import number_of
from comity.store.state.index_definition import Definition, FieldKind


class QueryReader:
    """Parameters are looked up after the query is split into tokens, so their values are never syntax."""

    def __init__(
        self,
        definition: Definition,
        query: bytes,
        dialect: int,
        parameters: Mapping[bytes, bytes],
        report: Callable[[], object],
    ) -> None:
        """`report` is called after every `TOKENS_PER_REPORT` tokens."""
        self.definition, self.fields = definition, definition.fields
        self.dialect = dialect
        self._tokens = tokens_of(query, dialect, report)
        self._tokens += self._tokens[-1:] * 2  # The parser looks a little past the end.
        self._position = 0
        self._report, self._report_position = report, TOKENS_PER_REPORT
        self._parameters = parameters
        self._remaining_bytes = MAX_QUERY_BYTES - len(query)
        self.positions = {field.name: position for position, field in enumerate(self.fields)}

    def peek(self, ahead: int = 0) -> Token:
        """Return a token without reading it."""
        return self._tokens[self._position + ahead]

    def is_at(self, *kinds: str, ahead: int = 0) -> bool:
        """Return whether a token has one of these kinds, and no stars."""
        token = self._tokens[self._position + ahead]
        return token.kind in kinds and token.part == "whole"

    def next(self) -> Token:
        """Read any token."""
        self._position += 1
        if self._position > self._report_position:
            self._report_position += TOKENS_PER_REPORT
            self._report()
        return self._tokens[self._position - 1]

    def accept(self, kind: str) -> bool:
        """Read the next token if it has this kind."""
        is_found = self.is_at(kind)
        self._position += is_found
        return is_found

    def expect(self, *kinds: str) -> Token:
        """Read a token that must have one of these kinds, and no stars."""
        if not self.is_at(*kinds):
            raise self.error(self.peek())
        return self.next()

    def error(self, token: Token, problem: bytes = b"Syntax error") -> CommandError:
        """Return an error that points at a token. As in Redis, it quotes the last word up to there."""
        read = [each for each in self._tokens if each.offset <= token.offset and each.kind != "end"]
        near = next((each.text for each in reversed(read) if each.kind.isalpha()), b"")
        offset = read[-1].offset if read else 0
        return CommandError(b"%b at offset %d near %b" % (problem, offset, shown(near)))

    def attributes(self) -> Iterator[Token]:
        """Read `{$name: value; ...}`. Yield each name, whose value the caller reads."""
        self.expect("{")
        while not self.accept("}"):
            name = self.expect("parameter")
            self.expect(":")
            yield name
            if not self.is_at("}"):
                self.expect(";")

    def field(self, token: Token, kind: FieldKind | None = None) -> int:
        """Return the position of the field that a token names."""
        if (position := self.positions.get(unescaped(token.text))) is None:
            raise self.error(token, b"Unknown field")
        if kind not in {None, self.fields[position].kind}:
            raise self.error(token, b"Expected a %b field" % str(kind).encode())
        return position

    def parameter(self, token: Token) -> bytes:
        """Return the value of a parameter."""
        if self.dialect == 1:
            raise self.error(token, b"Syntax error: a parameter needs DIALECT 2")
        if token.text not in self._parameters:
            raise CommandError(b"No such parameter `%b`" % shown(token.text))
        return self._parameters[token.text]

    def text(self, token: Token) -> bytes:
        """Return what a word, a number, a quoted text or a parameter stands for."""
        if token.kind != "parameter":
            return unescaped(token.text)
        value = self.parameter(token)
        self._remaining_bytes -= len(value)
        if self._remaining_bytes < 0:
            raise over_limit(b"the length of the query with its parameters in bytes", MAX_QUERY_BYTES)
        return unescaped(value) if self.definition.analysis == "redis" else value

    def value(self) -> bytes:
        """Read a word, a number, a quoted text or a parameter."""
        return self.text(self.expect("word", "number", "quoted", "parameter"))

    def number(self) -> float:
        """Read a number or a parameter, with any minus signs."""
        sign = 1
        while self.accept("-"):
            sign = -sign
        token = self.expect("number", "parameter")
        number = float(token.text) if token.kind == "number" else number_of(self.text(token))
        if number is None:
            raise self.error(token, b"Invalid numeric value for parameter `%b`" % shown(token.text))
        return sign * number + 0.0
