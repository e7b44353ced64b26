"""The expressions of APPLY and FILTER. The expected values are those of RediSearch 2.10."""

import math
import random
from collections import Counter
from itertools import product

import pytest

from comity.store.errors import CommandError
from comity.store.search.aggregation.order import order_of
from comity.store.search.expressions import values
from comity.store.search.expressions.functions import FUNCTIONS
from comity.store.search.expressions.operators import OPERATORS
from comity.store.search.expressions.syntax import MAX_NESTING, MAX_TOKENS, parse_expression
from comity.store.search.expressions.values import Items, Matches, items_of

VALUES = {
    b"n": 7.5,
    b"t": b"Red fox",
    b"at": 1_700_000_000.0,
    b"nan": math.nan,
    b"raw": b"%\xff\0%",
    b"list": items_of([b"a", 1.0]),
    b"json": Matches(2.0, b"[2,3]"),
    b"long": b"a" * (1 << 20),
}
SLOTS = {name: slot for slot, name in enumerate(VALUES)}


def evaluate(text):
    return parse_expression(text, lambda name: SLOTS.get(name, -1)).evaluate(dict(enumerate(VALUES.values())))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (b"1 + 2 * 3 ^ 2", 37),
        (b"1 || 1 && 0", 0),
        (b"!1 == 2", 1),
        (b"-7 % 4 - - 1", -2),
        (b"'10' < '9' && '10' > 9 && NULL < 0 && @t != 1", 1),
        (b"exists(@gone) && @gone", 0),
        (b"@json + ''", 2),
        (b"format('%s %s %s%%', 1 / 3, 1 / 0, NULL)", b"0.333333333333 nan (null)%"),
        (b"UPPER(substr(@t, -3, -1))", b"FO"),
        (b"contains('aaa', 'aa') + strlen('\\'')", 3),
        (b"split(' a;b,, ', ',;')", items_of([b"a", b"b"])),
        (b"log(0)", -math.inf),
        (b"timefmt(month(@at))", b"2023-11-01T00:00:00Z"),
        (b"format('%s %s %s', dayofweek(@at), dayofyear(@at), monthofyear(@at))", b"2 317 10"),
        (b"parsetime(timefmt(@at), '%F') == day(@at)", 1),
        (b"year(-1)", None),
        (b"geodistance('0,0', 0, 1)", 111226.3),
        (b"format('%s', geodistance(0, log(0), 0, 1))", b"nan"),
        pytest.param(b"abs(" * MAX_NESTING + b"1" + b")" * MAX_NESTING, 1, id="deep"),
        pytest.param(b" || ".join([b"(@t == 'x' && @n < 1)"] * 1000), 0, id="routes"),
    ],
)
def test_expression_has_the_value_that_redis_gives(text, expected):
    assert evaluate(text) == expected


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("error", "text"),
    [
        ("^Syntax error at offset 2 near '-1'$", b"@n-1"),
        ("Syntax error", b"@n = 1"),
        ("Unknown function", b"f(1)"),
        ("matched_terms is not supported", b"matched_terms()"),
        ("consider using EXISTS", b"@gone"),
        ("Error converting string 'Red fox'", b"@t < 1"),
        ("nesting", b"!" * (MAX_NESTING + 1) + b"1"),
        ("time formats", b"==".join(b"parsetime('1', '%%Y%d')" % n for n in range(17))),
        ("work of an expression", b"==".join([b"split(@long)"] * 5)),
        ("tokens", b"1+" * MAX_TOKENS),
        ("work of an expression", b"contains(@long, substr(@long, 0, 9000))"),
        ("work of an expression", b"format(''" + b",@long" * 20 + b")"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_bad_expression_gets_an_error(error, text):
    with pytest.raises(CommandError, match=error):
        evaluate(text)


ATOMS = (
    b"0 -0 1 -1 0.5 1e308 -1e308 1e999 1e-320 3e16 -3e16 9223372036854775808 -inf NULL '' '1' 'nan' '1,2' "
    b"'%s' '%F%T' '%d%d' '%' '%Y%j' '%9999Y' '9999366' @n @t @at @nan @raw @list @json @gone"
).split()


def generated(rng, depth):
    if not depth or rng.random() < 0.2:
        return rng.choice(ATOMS)
    if rng.random() < 0.4:
        mark = rng.choice([*OPERATORS, b"&&", b"|| !"])
        return b"(%b %b %b)" % (generated(rng, depth - 1), mark, generated(rng, depth - 1))
    name, function = rng.choice(list(FUNCTIONS.items()))
    count = rng.randint(function.required, min(4, len(function.types)))
    return b"%b(%b)" % (name, b",".join(generated(rng, depth - 1) for _ in range(count)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "inputs",
    [2000, pytest.param(20_000, marks=pytest.mark.slow), pytest.param(10**7, marks=pytest.mark.soak)],
)
def test_fuzzed_expression_gives_a_value_or_a_command_error(inputs):
    rng, outcomes = random.Random(inputs), Counter()
    for _ in range(inputs):
        text = bytearray(generated(rng, rng.randint(1, 3)))
        while rng.random() < 0.3:
            at = rng.randrange(len(text) + 1)
            noise = [b"", rng.randbytes(1), [rng.choice(b"()!-,@'\"\\%")], text[:at]]
            text[at : at + rng.randrange(4)] = rng.choice(noise)
        try:
            value = evaluate(bytes(text))
            assert order_of({0: value}, 0, is_descending=True)
        except CommandError as error:
            value = error
        outcomes[type(value)] += 1
    assert outcomes.keys() == {float, bytes, Items, Matches, type(None), CommandError}
    assert outcomes[CommandError] < 0.7 * inputs


def test_plain_digits_give_the_number_of_the_general_syntax(monkeypatch):
    endings = [bytes(each) for length in range(4) for each in product(b"07._ e-", repeat=length)]
    texts = [b"9" * nines + ending for nines in (0, 306, 308, 511) for ending in endings]
    quick = list(map(values.as_number, texts))
    monkeypatch.setattr(values, "MAX_FINITE_DIGITS", -1)
    assert quick == list(map(values.as_number, texts))
