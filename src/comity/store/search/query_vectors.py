"""The clauses of a query that search vectors: KNN, VECTOR_RANGE and their attributes."""

from dataclasses import replace

from comity.store.errors import CommandError
from comity.store.search.limits import MAX_RESULTS, MAX_VECTOR_RANGES
from comity.store.search.options import Options, over_limit, shown
from comity.store.search.query import Near, Nearest
from comity.store.search.query_lexer import Token
from comity.store.search.query_reader import QueryReader

_TUNING = frozenset({b"EF_RUNTIME", b"BATCH_SIZE", b"EPSILON", b"SHARD_K_RATIO", b"HYBRID_POLICY"})
"""These trade accuracy for speed in Redis. Here they have no effect, because the search is exact."""


class VectorClauses:
    """Reads the vector clauses of one query, and collects the names of their distances."""

    def __init__(self, reader: QueryReader) -> None:
        self._reader = reader
        self._range_count = 0
        self.distance_names: set[bytes] = set()

    def within(self, name: Token) -> Near:
        """Read `radius $vector]`, which follows `@name:[VECTOR_RANGE`."""
        reader = self._reader
        self._range_count += 1
        if self._range_count > MAX_VECTOR_RANGES:
            raise over_limit(b"the number of vector ranges", MAX_VECTOR_RANGES)
        field, token = reader.field(name, "VECTOR"), reader.peek()
        if (radius := reader.number()) < 0:
            raise reader.error(token, b"Error parsing vector similarity query: negative radius")
        near = Near(field, self._vector(field), radius)
        reader.expect("]")
        return near

    def nearest(self) -> Nearest:
        """Read `KNN count @field $vector ...]` and its attributes."""
        reader = self._reader
        if reader.dialect == 1:
            raise reader.error(reader.peek(), b"Syntax error: KNN needs DIALECT 2")
        if (token := reader.expect("word")).text.upper() != b"KNN":
            raise reader.error(token, b"Syntax error: expected KNN")
        count = Options([reader.text(reader.expect("number", "parameter"))]).count(b"KNN", MAX_RESULTS)
        field = reader.field(reader.expect("field"), "VECTOR")
        vector, name = self._vector(field), b""
        while not reader.accept("]"):
            token = reader.expect("word")
            if token.text.upper() == b"AS":
                name = self._name(token, name)
            else:
                self._tuning(token)
        if reader.accept("=>"):
            name = self._attributes(name)
        name = name or self._claim(b"__%b_score" % reader.fields[field].name)
        return Nearest(field, vector, count, name)

    def with_attributes(self, near: Near) -> Near:
        """Read the `{$name: value; ...}` that follows a vector range."""
        return replace(near, distance_name=self._attributes(near.distance_name))

    def _attributes(self, name: bytes) -> bytes:
        for token in self._reader.attributes():
            if token.text.upper() == b"YIELD_DISTANCE_AS":
                name = self._name(token, name)
            else:
                self._tuning(token)
        return name

    def _tuning(self, token: Token) -> None:
        if (name := token.text.upper()) not in _TUNING:
            raise self._reader.error(token, b"Invalid attribute: it is not supported for vectors")
        value = Options([self._reader.value()])
        if not (
            value.accept(b"BATCHES", b"ADHOC_BF") if name == b"HYBRID_POLICY" else value.number(name) > 0
        ):
            raise self._reader.error(token, b"Invalid value for %b" % name)

    def _name(self, token: Token, earlier: bytes) -> bytes:
        if earlier:
            raise self._reader.error(token, b"Distance field was specified twice")
        if not (name := self._reader.value()):
            raise self._reader.error(token, b"The name of the distance is empty")
        return self._claim(name)

    def _claim(self, name: bytes) -> bytes:
        if name in self.distance_names or name in self._reader.positions:
            raise CommandError(b"Property `%b` already exists; give the distance another name" % shown(name))
        self.distance_names.add(name)
        return name

    def _vector(self, field: int) -> bytes:
        token, space = self._reader.expect("parameter"), self._reader.fields[field].vectors
        assert space is not None
        if len(vector := self._reader.parameter(token)) != space.size_bytes:
            problem = b"query vector blob size (%d) does not match index's expected size (%d)"
            raise self._reader.error(token, problem % (len(vector), space.size_bytes))
        return vector
