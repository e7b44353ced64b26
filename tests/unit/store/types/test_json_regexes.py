"""Regular expressions in JSON paths: agreement with Python's `re`, limits, and older formats."""

import json
import random
import re
import sys
from contextlib import suppress

import pytest
from tests.support.state_machines import Log, Replica

from comity.store.errors import CommandError, LimitError
from comity.store.old_formats import WITH_JSON
from comity.store.types.json import paths, regex_syntax, regexes

ATOMS = [
    r"a",
    r"b",
    r"A",
    r"k",
    r"é",
    r"Σ",
    r"😀",
    r".",
    r"\.",
    r"\n",
    r"\x41",
    r"\d",
    r"\S",
    r"\s",
    r"[Kk]",
    r"[Aa]",
    r"[a-k]",
    r"[^a]",
    r"[^\dÉ]",
    r"[]a-]",
    r"[^\s\S]",
    r"()",
    r"(\A)",
]
LETTERS = "aaabAkK\u212aéÉ\u03c3ς😀.1 \n-"


def matching(pattern, strings, test="@ =~ %s", charge=lambda _: None):
    return paths.parse(f"$[?{test % json.dumps(pattern)}]".encode()).values(strings, charge)


def random_pattern(rng, depth=2):
    parts = []
    for _ in range(rng.randint(1, 3)):
        atom = rng.choice(ATOMS)
        if depth and rng.random() < 0.3:
            flags = rng.choice(["", "?:", "?i:", "?s-i:", "?m:^", "?m:$"])
            atom = f"({flags}{random_pattern(rng, depth - 1)})"
        parts += atom, rng.choice(["", "", "", "|", "|", "*", "+?", "?", "{2}", "{0,2}", "{1,}"])
    return "".join(parts)


@pytest.mark.slow
def test_generated_patterns_match_what_python_matches():
    rng = random.Random(1)
    for _ in range(200):
        pattern = random_pattern(rng)
        strings = ["".join(rng.choices(LETTERS, k=rng.randrange(4))) for _ in range(20)]
        for test, find in (("@ =~ %s", re.search), ("match(@, %s)", re.fullmatch)):
            assert matching(pattern, strings, test) == [s for s in strings if find(pattern, s)], pattern


@pytest.mark.slow
def test_re2_accepts_whatever_is_translated():
    rng = random.Random(2)
    pieces = [*"()[]{}^$|*+?\\-,019ab.\0", "(?i)", "{0}", "{031}", r"\b", r"\x{110000}", r"\ud800", "(?<n>"]
    for _ in range(1000):
        with suppress(CommandError):
            matching("".join(rng.choices(pieces, k=rng.randrange(8))), ["ab"])


@pytest.mark.parametrize(
    ("test", "pattern", "matches", "others"),
    [
        ("@ =~ %s", "^a.$", ["a\r"], ["a\n", "ab\n", 1, ["ab"]]),
        ("search(@, %s)", "a.", ["bab"], ["a\r"]),
        ("!search(@, %s)", "(a", ["a", "(a"], []),
        ("@ =~ %s", 1, [], ["1", 1]),
        ("%s =~ @", "ab", ["^a", r"\b\w{2}\b"], ["^b", "[", None]),
        ("@ =~ %s", "(a(?i)b|c)d", ["aBd", "Cd"], ["Abd", "cD"]),
        ("@ =~ %s", "(a+)+$", [], ["a" * 10_000 + "b"]),
        ("@ =~ %s", "x|[Kk]", ["K"], ["\u212a"]),
        ("@ =~ %s", "(?i)\ua7cc", ["\ua7cc"], ["\ua7cd"]),  # They are a pair since Unicode 16.
    ],
)
def test_filter_selects_only_matching_strings(test, pattern, matches, others):
    assert matching(pattern, matches + others, test) == matches


@pytest.mark.parametrize("pattern", [r"\p{L}", r"(a)\1", "(?=a)", "(?x)a", "[[:alpha:]]", "[a&&b]", r"\w"])
def test_unsupported_syntax_is_an_error(pattern):
    with pytest.raises(CommandError, match="not supported"):
        matching(pattern, ["é"])


@pytest.mark.parametrize(
    "pattern", ["a" * 1001, "(a{40}){40}", "(" * 33, "(?i)[ -\uffff]", "a{999}"], ids=len
)
def test_too_much_work_is_rejected(pattern):
    with pytest.raises(LimitError):
        matching(pattern, ["a" * 9000])


def test_largest_program_needs_at_most_half_of_its_memory(monkeypatch):
    monkeypatch.setattr(regexes, "MEMORY_BYTES", regexes.MEMORY_BYTES // 2)
    text = "é" * regex_syntax.MAX_SIZE
    assert matching(f"[\x81-\U0010efbe]{{{len(text)}}}", [text]) == [text]


def test_counted_work_is_the_same_with_warm_caches():
    charges = []
    for _ in range(2):
        matching("cold|warm", ["a" * 100], charge=charges.append)
    assert charges == [charges[0]] * 2


def test_replica_without_the_library_stops_instead_of_diverging(monkeypatch):
    monkeypatch.setitem(sys.modules, "re2", None)
    with pytest.raises(OSError, match="google-re2"):
        Replica(Log()).run([b"JSON.SET", b"k", b"$", b'["a"]'], [b"JSON.DEL", b"k", b"$[?@ =~ 'a']"])


def test_entry_of_an_older_format_is_rejected_as_before_although_the_path_is_cached():
    path = b"$[?@ =~ 'a']"
    commands = [b"JSON.SET", b"k", b"$", b'["a","b"]'], [b"JSON.DEL", b"k", path]
    assert Replica(Log()).run(*commands)[1] == b":1\r\n"
    assert Replica(Log(format=WITH_JSON)).run(*commands)[1] == (
        b"-ERR invalid JSON path: regular expressions (=~, match and search) are not supported "
        b"at position 6\r\n"
    )
