"""What FT.CREATE defines and what FT.SEARCH asks for, in each dialect."""

import random
import re
from math import inf, nextafter

import msgspec
import pytest

from comity.store.errors import CommandError
from comity.store.search import limits
from comity.store.search.create_syntax import parse_definition
from comity.store.search.matching import matches
from comity.store.search.query import (
    And,
    Missing,
    Near,
    Nearest,
    Not,
    Or,
    Pattern,
    Phrase,
    Range,
    Returned,
    Term,
)
from comity.store.search.query_lexer import tokens_of
from comity.store.search.search_syntax import parse_search, timeout_ms_of
from comity.store.state.index_definition import Definition, Field, VectorSpace

SCHEMA = (
    "t TEXT u TEXT WEIGHT 2 INDEXEMPTY g TAG INDEXMISSING c TAG CASESENSITIVE INDEXEMPTY n NUMERIC"
    " v VECTOR HNSW 8 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2 M 16 x NUMERIC SORTABLE NOINDEX"
)
NAMES = "tugcnvx"
PARAMETERS = {"blob": "1234", "two": "2", "word": "Wo", "syntax": r"a} | @g:{*b\-", "empty": ""}


def created(text):
    return parse_definition(7, [b"FT.CREATE", b"i", *text.encode().split()])


INDEX = created(f"STOPWORDS 1 The SCHEMA {SCHEMA}")


def parsed(query, options="", dialect=2):
    pairs = [part.encode() for pair in PARAMETERS.items() for part in pair]
    args = [query.encode(), b"PARAMS", b"%d" % len(pairs), *pairs, b"DIALECT", b"%d" % dialect]
    return parse_search(INDEX, [b"FT.SEARCH", b"i", *args, *options.encode().split()])


def written(condition):
    """Write a condition with all its parentheses. A word in both TEXT fields has no field name."""
    match condition:
        case And(parts):
            return f"({' '.join(map(written, parts))})" if parts else "ALL"
        case Or(parts):
            joined = "|".join(map(written, parts))
            text, merged = re.subn(r"t:([^ |()]+)\|u:\1(?![^|])", r"\1", joined)
            return f"({text})" if len(parts) - merged > 1 else text or "NONE"
        case Not(part):
            return f"-{written(part)}"
        case Term(field, Pattern(text, part)):
            stars = {"whole": "%s", "prefix": "%s*", "suffix": "*%s", "infix": "*%s*"}[part]
            return f"{NAMES[field]}:{stars % text.decode()}"
        case Phrase(field, words):
            return f"{NAMES[field]}:{b'+'.join(words).decode()}"
        case Range(field, low, high):
            return f"{NAMES[field]}:[{low:g},{high:g}]"
    return type(condition).__name__


@pytest.mark.parametrize(
    ("query", "first", "second"),
    [
        ("a b | c d", "((a b)|(c d))", "((a b)|(c d))"),
        ('a b | "c" d', "(((a b)|c) d)", "((a b)|(c d))"),
        ("(a) b | c (d)", "(a (b|c) d)", "((a b)|(c d))"),
        ("-a b", "-(a b)", "(-a b)"),
        ("-a -b", "(-a -b)", "(-a -b)"),
        ("-a bb*", "-(a bb*)", "-(a bb*)"),
        ("-a | b", "-(a|b)", "(-a|b)"),
        ('a | -"b" c', "(a|-(b c))", "(a|(-b c))"),
        ("-@g:{a} @n:[1 2]", "-(g:a n:[1,2])", "(-g:a n:[1,2])"),
        ("(-@g:{a}) @n:[1 2]", "(-g:a n:[1,2])", "(-g:a n:[1,2])"),
        ("@n:[1 2] (@g:{a})|(@g:{b})", "(n:[1,2] (g:a|g:b))", "((n:[1,2] g:a)|g:b)"),
        ("@t:a b @u:c", "(t:a t:b u:c)", "(t:a b u:c)"),
        ("@t:a b 5", "(t:a t:b 5)", "(t:a b 5)"),
        ("@t:a 5", "(t:a t:5)", "(t:a t:5)"),
        ("@t:a bb*", "(t:a bb*)", "(t:a t:bb*)"),
        ("@t:a|b", "(t:a|t:b)", "(t:a|b)"),
        ("@t:a | @u:b", "(t:a|NONE)", "(t:a|u:b)"),
        ("@t:-a b", "-(t:a t:b)", "(-t:a b)"),
        ("@g:{a}|b", "(g:a|g:b)", "(g:a|b)"),
        ("@g:{a the b}", "g:a b", "g:a the b"),
        ("1. .5", "(1 5)", "(1. .5)"),
        ("don't won't", "(don t won t)", "(don t+won t)"),
    ],
)
def test_dialects_combine_clauses_as_in_redis(query, first, second):
    assert [written(parsed(query, dialect=each).condition) for each in (1, 2, 3, 4)] == [first, *[second] * 3]


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("*", "ALL"),
        (" ((*))", "ALL"),
        ("", "NONE"),
        ("the", "NONE"),
        ("THE a -the|the", "a"),
        ("a-b", "(a -b)"),
        ("a,b.c", "(a b c)"),
        ("@t|u:(Ä b)", "(ä b)"),
        (r"@t:users\.u\-1 @g:{k\ \:1}", "(t:users.u-1 g:k :1)"),
        (r'@t:("users\.U\-1")', "t:users.u-1"),
        (r"@t:users\.* *\.u *a\-b*", "(t:users.* t:*.u t:*a-b*)"),
        ('@t:"Green, tea"', "t:green+tea"),
        ('@t:"$word"', "t:$word"),
        ('@t:"..."', "NONE"),
        ("@t:a*", "NONE"),
        ('""', "u:"),
        ("@g:{A | b c|dd*| *ee |1.50|x.y}", "(g:a|g:b c|g:dd*|g:*ee|g:1.50|g:x y)"),
        ("""@c:{"A-b|c" | 'x@y'* | "" | $empty}""", "(c:A-b|c|c:x@y*|c:|c:)"),
        (r"@c:{a\\\.b}", r"c:a\.b"),
        ("@g:{w'A*'|w'*'|w'*b\\?*'}", "(g:a*|g:*|g:*b?*)"),
        ("@t:$word @c:{$word*} @n:[-$two $two]", "(t:wo c:Wo* n:[-2,2])"),
        ("@n:[-inf +INF] @n:[1e+3] @n:[-1.5,.5]", "(n:[-inf,inf] n:[1000,1000] n:[-1.5,0.5])"),
        ("@n==1 @n != -2 @n>=$two @n<= +3", "(n:[1,1] -n:[-2,-2] n:[2,inf] n:[-inf,3])"),
        ("@n:[2 1] | @n:[(inf inf] | @n:[(1 1] | @x:[1 2]", "(NONE|NONE|NONE|NONE)"),
        ("ismissing | -ismissing(@g)", "(ismissing|-Missing)"),
    ],
)
def test_clause_means_what_it_does_in_redis(query, expected):
    assert written(parsed(query).condition) == expected


def test_open_bounds_move_to_the_next_float():
    assert parsed("@n:[(1 (2]").condition == Range(4, nextafter(1, 2), nextafter(2, 1))
    assert parsed("@n>1").condition == parsed("*", "FILTER n (1 +inf").condition.parts[0]
    assert parsed("@n<1").condition == Range(4, -inf, nextafter(1, 0))


@pytest.mark.parametrize(("query", "field"), [("@c:{$syntax}", 3), ("@t:$syntax", 0)])
def test_parameter_is_never_syntax(query, field):
    assert parsed(query).condition == Term(field, Pattern(PARAMETERS["syntax"].encode()))


def test_vector_clauses_name_their_distances():
    assert parsed("*=>[KNN 3 @v $blob]").nearest == Nearest(5, b"1234", 3, b"__v_score")
    search = parsed(
        "(@g:{a} @n:[1 2])=>[knn $two @v $blob HYBRID_POLICY BATCHES BATCH_SIZE 5 EF_RUNTIME $two AS Far]",
        "SORTBY Far desc",
    )
    assert written(search.condition) == "(g:a n:[1,2])"
    assert (search.nearest.count, search.sort_by, search.is_descending) == (2, b"Far", True)
    assert parsed("@t:a=>[KNN 1 @v $blob]=>{$yield_distance_as: d; $EF_RUNTIME: 5;}").distance_names == {b"d"}
    search = parsed("(@v:[VECTOR_RANGE $two $blob]=>{$YIELD_DISTANCE_AS: d; $EPSILON: 0.01} (ismissing(@g)))")
    assert search.condition == And((Near(5, b"1234", 2.0, b"d"), Missing(2)))


def test_options_are_read():
    search = parsed(
        "a the", "return 5 t g AS h t LIMIT 20 10000 INKEYS 1 k INFIELDS 1 u NOSTOPWORDS VERBATIM TIMEOUT 0"
    )
    assert written(search.condition) == "(u:a u:the)"
    assert search.returned == (Returned(b"t", b"t"), Returned(b"g", b"h"))
    assert (search.offset, search.count, search.only_keys) == (20, 10_000, {b"k"})
    assert not parsed("*", "RETURN 0").has_content


@pytest.mark.parametrize(
    ("options", "timeout_ms"),
    [("", 0), ("LIMIT 0 1 timeout 7", 7), ("PARAMS 2 TIMEOUT 5", 0), ("TIMEOUT -1", 0), ("TIMEOUT", 0)],
)
def test_timeout_is_found_without_the_index(options, timeout_ms):
    assert timeout_ms_of([b"FT.SEARCH", b"i", b"TIMEOUT", *options.encode().split()]) == timeout_ms


@pytest.mark.parametrize(
    ("query", "options", "error"),
    [
        ("a (b", "", "Syntax error at offset 3 near b"),
        ("a b) c", "", "Syntax error at offset 3 near b"),
        ("a |\r\n| b", "", "Syntax error at offset 5"),
        ("@g:{a-b}", "", "Syntax error at offset 5"),
        ("@g:{}", "", "Syntax error at offset 4"),
        ("a *", "", "Syntax error at offset 2"),
        ('a "b', "", "Syntax error at offset 2"),
        ("a @z:{b}", "", "Unknown field at offset 2"),
        ("@z:{b}", "DIALECT 1", "Unknown field at offset 0"),
        ("@t:{b}", "", "Expected a TAG field at offset 0"),
        ("@g:b", "", "Expected a TEXT field"),
        ("@n:[1 $word]", "", "Invalid numeric value for parameter `word` at offset 6"),
        ("$absent", "", "No such parameter `absent`"),
        ("$word", "DIALECT 1", "needs DIALECT 2"),
        ("*=>[KNN 1 @v $blob]", "DIALECT 1", "needs DIALECT 2"),
        ("a b=>[KNN 1 @v $blob]", "", "KNN must follow one condition"),
        ("*=>[KNN 1 @v $two]", "", "blob size (1) does not match index's expected size (4)"),
        ("*=>[KNN 1 @v $blob AS n]", "", "Property `n` already exists"),
        ("*=>[KNN 10001 @v $blob]", "", "KNN exceeds the maximum of 10000"),
        ("@v:[VECTOR_RANGE -1 $blob]", "", "negative radius"),
        ("@g:{$empty}", "", "INDEXEMPTY"),
        ("ismissing(@t)", "", "INDEXMISSING"),
        ("%%a% b", "", "Syntax error at offset 5 near b"),
        ("~@v:[VECTOR_RANGE 1 $blob]", "", "VECTOR_RANGE after ~ is not supported"),
        ("a (b|@v:[VECTOR_RANGE 1 $blob])", "SLOP 1", "SLOP or INORDER is not supported"),
        ("a=>{$weight: -2}", "", "Invalid value (-2) for `weight`"),
        ("(a b)=>{$slop: x}", "", "Invalid value (x) for `slop`"),
        ("a=>{$phonetic: true}", "", "$phonetic is not supported"),
        ("a", "LANGUAGE german", "LANGUAGE on an index without stems is not supported"),
        ("a", "LANGUAGE elvish", "No such language"),
        ("w'$word'", "", "wildcard pattern is not supported"),
        ("@n:[1 2 3 km]", "", "Expected a GEO field"),
        ("*", "explainscore", "EXPLAINSCORE is not supported"),
        ("*", "SCORER bm25", "No such scorer bm25"),
        ("*", "LIMIT 0 10001", "LIMIT exceeds the maximum of 10000"),
        ("*", "LIMIT 0", "Bad arguments for LIMIT"),
        ("*", "SORTBY z", "Property `z` not loaded nor in schema"),
        ("*", "RETURN 2 t", "Bad arguments for RETURN"),
        ("*", "DIALECT 5", "DIALECT requires"),
        ("*", "WHAT", "Unknown argument `WHAT` at position 15 for <main>"),
    ],
)
def test_error_names_the_problem(query, options, error):
    with pytest.raises(CommandError, match=re.escape(error)):
        parsed(query, options)


def test_nesting_that_client_libraries_generate_is_flattened():
    query = "(" * 500 + "@g:{a}" + " | @g:{b})" * 500
    assert len(parsed(query).condition.parts) == 501


@pytest.mark.parametrize(
    ("query", "what"),
    [
        ("a" * (limits.MAX_QUERY_BYTES + 1), "length"),
        ("(" * (limits.MAX_QUERY_TOKENS + 1), "tokens"),
        ("(" * 2000 + "a", "nesting"),
        ("-" * 100 + "a", "depth"),
        ('"' + "a " * limits.MAX_QUERY_TERMS + '"', "terms"),
        ("@v:[VECTOR_RANGE 1 $blob]" * 17, "ranges"),
    ],
    ids=lambda each: each[:8],
)
def test_query_beyond_a_limit_is_rejected(query, what):
    with pytest.raises(CommandError, match=f"{what}.* exceeds the maximum"):
        parsed(query)


@pytest.mark.slow
@pytest.mark.parametrize("dialect", [1, 2])
def test_each_word_of_a_phrase_counts_once_for_each_field(dialect):
    phrase = '"' + "a " * (limits.MAX_QUERY_TERMS // 2 + 1) + '"'
    assert isinstance(parsed(f"@t:{phrase}", dialect=dialect).condition, Phrase)
    with pytest.raises(CommandError, match=r"terms.* exceeds the maximum"):
        parsed(phrase, dialect=dialect)


@pytest.mark.parametrize(
    ("dialect", "number"),
    [(1, rb"-?\d+(\.\d+)?([eE]-?\d+)?|[+-]?inf"), (2, rb"[+-]?((\d+\.?\d*|\.\d+)([eE][+-]?\d+)?|inf)")],
)
def test_longest_of_a_word_and_a_number_is_the_token(dialect, number):
    generator = random.Random(dialect)
    for _ in range(3000):
        text = b"".join(generator.choices([b"1", b"1", b".", b"e", b"-", b"+", b"a", b"inf", rb"\."], k=6))
        lengths = [
            len(found[0]) if (found := re.match(each, text)) else 0 for each in (number, rb"(\w|\\\.)+")
        ]
        if max(lengths):
            kind = "number" if lengths[0] >= lengths[1] else "word"
            assert tokens_of(text, dialect)[0][:2] == (kind, text[: max(lengths)]), text


def test_definition_has_the_defaults_of_redis():
    index = created("on hash PREFIX 3 a b a SCORE 1.0 SCHEMA a AS b TAG SORTABLE weight TEXT SORTABLE UNF")
    assert index == Definition(
        7,
        b"i",
        "HASH",
        (b"a", b"b"),
        (
            Field(b"a", b"b", "TAG", b",", is_sortable=True, sorts_in_lower_case=True),
            Field(b"weight", b"weight", "TEXT", is_sortable=True, reported_flags=(b"UNF",)),
        ),
        arguments=index.arguments,
        keeps_statistics=True,
    )
    assert parse_definition(7, [b"FT.CREATE", b"i", *index.arguments]) == index
    assert INDEX.prefixes == (b"",)
    assert INDEX.fields[5].vectors == VectorSpace("HNSW", "FLOAT32", 1, "L2", (b"M", b"16"))


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("SCHEMA", "Fields arguments are missing"),
        ("ON SET SCHEMA a TAG", "Invalid rule type: SET"),
        ("a TAG", "Unknown argument `a`"),
        ("PREFIX 9 a SCHEMA a TAG", "Bad arguments for PREFIX"),
        ("LANGUAGE chinese SCHEMA a TEXT", "LANGUAGE chinese is not supported"),
        ("FILTER @a SCHEMA a TEXT", "FILTER is not supported"),
        ("SCHEMA a GEOSHAPE", "GEOSHAPE is not supported"),
        ("SCHEMA a TEXT PHONETIC dm:en", "PHONETIC is not supported"),
        ("SCHEMA a WORDS", "Invalid field type for field `a`"),
        ("SCHEMA a TAG b AS a TEXT", "Duplicate field in schema - a"),
        ("SCHEMA a TAG SEPARATOR ab", "single character"),
        ("SCHEMA a VECTOR SVS-VAMANA 0", "VECTOR SVS-VAMANA is not supported"),
        ("SCHEMA a VECTOR FLAT 2 TYPE INT8", "TYPE INT8 is not supported"),
        ("SCHEMA a VECTOR FLAT 4 TYPE FLOAT32 DIM 2", "Missing mandatory parameter"),
        ("SCHEMA a VECTOR FLAT 2 DIM 32769", "DIM exceeds the maximum of 32768"),
        ("SCHEMA" + "".join(f" {name} TAG" for name in range(1025)), "fields exceeds the maximum of 1024"),
    ],
    ids=lambda each: each[:40],
)
def test_error_in_a_definition_names_the_problem(text, error):
    with pytest.raises(CommandError, match=re.escape(error)):
        created(text)


def damaged(generator, parts, others):
    """Insert, replace or remove up to three parts."""
    parts = list(parts)
    for _ in range(generator.randrange(4)):
        start = generator.randrange(len(parts) + 1)
        parts[start : start + generator.randrange(2)] = generator.choices(others, k=generator.randrange(2))
    return parts


def assert_is_a_reply(error):
    assert re.fullmatch(rb"[A-Z][^\r\n]{10,250}", error.text), error.text


@pytest.mark.slow
def test_damaged_searches_give_a_search_or_an_error():
    generator, accepted = random.Random(1), 0
    clauses = [
        "a",
        "bb*",
        '"a b"',
        "@t:(a|$word)",
        "@g:{a b|*cc}",
        "@n:[(1 +inf]",
        "@n!=1",
        "ismissing(@g)",
        "-(the)",
    ]
    clauses += ["@v:[VECTOR_RANGE 1 $blob]=>{$yield_distance_as:d}", "w'a*'", r"@c:{'\''}", "|", "-"]
    strays = [*"()[]{}|-~%*@$:;=>\"'\\ .1e_wÄ\0\r\n", "=>", "$syntax", "inf"]
    words = [
        b"LIMIT",
        b"RETURN",
        b"AS",
        b"SORTBY",
        b"FILTER",
        b"INFIELDS",
        b"PARAMS",
        b"FORMAT",
        b"(",
        b"1",
        b"t",
        b"n",
        b"",
    ]
    values = [[[b"a", b"b"]], None, [b"a"], [], [1.0], b"", []]
    for _ in range(2500):
        query = " ".join(generator.choices(clauses, k=generator.randrange(1, 4)))
        if generator.random() < 0.3:
            query = f"({query})=>[KNN $two @v $blob EF_RUNTIME 5 AS e]"
        options = b" ".join(damaged(generator, [], words)).decode() if generator.random() < 0.2 else ""
        try:
            search = parsed("".join(damaged(generator, query, strays)), options, generator.choice((1, 2, 2)))
        except CommandError as error:
            assert_is_a_reply(error)
        else:
            accepted += 1
            assert matches(search.condition, values, bool) in {True, False}
    assert 500 < accepted < 2000


@pytest.mark.slow
def test_damaged_definitions_give_a_definition_or_an_error():
    generator, accepted = random.Random(2), 0
    words = f"ON HASH PREFIX 1 a STOPWORDS 1 b SCORE 1 SCHEMA {SCHEMA}".encode().split()
    others = [
        *words,
        b"",
        b"\xff\r\n",
        b"-1",
        b"9" * 30,
        b"nan",
        b"AS",
        b"SEPARATOR",
        b"UNF",
        b"EPSILON",
        b"$[",
    ]
    for _ in range(1500):
        words[1] = generator.choice((b"HASH", b"JSON"))
        try:
            index = parse_definition(1, [b"FT.CREATE", b"i", *damaged(generator, words, others)])
        except CommandError as error:
            assert_is_a_reply(error)
        else:
            accepted += 1
            assert msgspec.msgpack.decode(msgspec.msgpack.encode(index), type=Definition) == index
    assert 200 < accepted < 1200
