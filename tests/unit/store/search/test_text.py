"""Stems, stop words, fuzzy words, wildcards and spacing."""

import random
from fnmatch import fnmatchcase
from functools import cache
from itertools import chain, pairwise
from string import ascii_lowercase

import msgspec
import pytest
from tests.support.search_shards import Shards, search_words

from comity.store.errors import CommandError
from comity.store.search import limits
from comity.store.search.create_syntax import parse_definition
from comity.store.search.deletion import is_document
from comity.store.search.search_syntax import parse_search
from comity.store.search.text import stems
from comity.store.search.text.languages import LANGUAGES
from comity.store.search.text.snowball import load_stemmer
from comity.store.search.text.stems import stem_of
from comity.store.values.rows import STEPS_PER_REPORT


def found(shards, query, options=""):
    return sorted(shards.search(search_words(query, f"NOCONTENT LIMIT 0 1000 {options}"))[1:])


@cache
def shop(analysis):
    shards = Shards(f"ANALYSIS {analysis} SCHEMA t TEXT w TEXT NOSTEM g TAG", 2)
    texts = [b"red bikes", b"biking in the red hills", b"bike with old red bell"]
    shards.write([[b"HSET", b"%d" % n, b"t", text] for n, text in enumerate(texts)])
    shards.write(
        [[b"HSET", b"3", b"t", b"old", b"w", b"bike"], [b"HSET", b"4", b"w", b"bikes", b"g", b"a@b"]]
    )
    return shards


@pytest.mark.parametrize(
    ("query", "options", "plain", "redis"),
    [
        ("bike", "", b"23", b"0123"),
        ("bikes", "", b"04", b"01234"),
        ("bikes", "VERBATIM", b"04", b"04"),
        ("@w:bikes", "", b"4", b"4"),
        ("red -bike", "", b"01", b""),
        ('"biking red"', "", b"", b"1"),
        ('@t:"biking red"', "", b"", b"1"),
        ('"old bike"', "", b"", b"3"),
        ('"red bike"', "", b"", b""),
        ("the red", "", b"1", b"012"),
        ("the red", "NOSTOPWORDS", b"1", b""),
        ("red ~bell", "", b"012", b"012"),
        ("bike red", "SLOP 0", b"", b"01"),
        ("bike red", "INORDER", b"2", b"12"),
        ("(bike red)=>{$slop: 0; $inorder: true}", "", b"", b"1"),
        ("bike red -hills", "SLOP 0", b"", b"0"),
        ("(@t:(bike red)=>{$slop: 0}) hil*", "", b"", b"1"),
        ("@g:{$p}", r"PARAMS 2 p a\@b", b"", b"4"),
        ("$p", "PARAMS 2 p red|bike", b"", b""),
        ("$p", "PARAMS 2 p \x01bike", b"", b""),
    ],
)
def test_words_match_by_the_analysis_of_the_index(query, options, plain, redis):
    assert [b"".join(found(shop(each), query, options)) for each in ("plain", "redis")] == [plain, redis]


def test_stop_word_at_the_start_of_a_phrase_is_an_error_in_dialect_1():
    with pytest.raises(CommandError, match=r"^Syntax error at offset 4 near the$"):
        parse_search(shop("redis").definition, [b"FT.SEARCH", b"idx", b'@t:"the red"'])


@pytest.mark.parametrize("query", ["red bik*", "red ~bike", "red bike @g:{a|b}", "red @g:{a}", "red (x|-y)"])
def test_spacing_with_which_redis_loses_matches_is_rejected(query):
    with pytest.raises(CommandError, match=r"SLOP .* not supported"):
        found(shop("redis"), query, "SLOP 1")


@pytest.mark.parametrize("words_per_document", [20_000, 100])
def test_stemming_the_vocabulary_of_a_book_keeps_reporting_progress(words_per_document, monkeypatch):
    shards, stemmed, reports = Shards("LANGUAGE english SCHEMA t TEXT"), [], [0]
    monkeypatch.setattr(stems, "_snowball_stem", lambda _, word: stemmed.append(word) or word)
    shards.machine.on_progress = lambda _: reports.append(len(stemmed))
    words = [b"w%07d" % n for n in range(min(20_000, 15 * words_per_document))]
    starts = range(0, len(words), words_per_document)
    shards.write(
        [[b"HSET", b"%d" % at, b"t", b" ".join(words[at : at + words_per_document])] for at in starts]
    )
    assert stemmed == words
    assert max(b - a for a, b in pairwise([*reports, len(words)])) <= STEPS_PER_REPORT


def test_only_words_that_are_new_to_a_document_are_stemmed(monkeypatch):
    schema, rng, stemmed = "LANGUAGE english SCHEMA t TEXT u TEXT w TEXT NOSTEM", random.Random(1), []
    monkeypatch.setattr(stems, "_snowball_stem", lambda _, word: stemmed.append(word) or word.rstrip(b"s"))
    shards, fields, known = Shards(schema), {}, set()
    pool = [b"bike", b"bikes", b"hills", b"bell", b"ssss", b"long" * 31 + b"s"]
    for _ in range(40):
        fields[rng.choice([b"t", b"u", b"w", b"x"])] = b" ".join(rng.choices(pool, k=rng.randrange(4)))
        write = [[b"HSET", b"k", *chain.from_iterable(fields.items())]]
        (fresh := Shards(schema)).write(write)
        words = set(stemmed)
        stemmed.clear()
        shards.write(write)
        context = shards.machine.context
        assert context.search_indexes[1].indexed(b"k") == fresh.machine.context.search_indexes[1].indexed(
            b"k"
        )
        assert found(shards, "*", "SORTBY t") == [b"k"]
        assert is_document(shards.definition, b"k", context.cell(b"k")[0], 0)
        assert set(stemmed) == words - known
        known = words
        stemmed.clear()


def test_english_words_have_snowballs_stems_whether_or_not_it_is_asked():
    algorithm, rng = load_stemmer().EnglishStemmer(), random.Random(0)
    tables = [table for name, table in vars(type(algorithm)).items() if name.startswith("a_")]
    pieces = [*(each.s for table in tables for each in table), *ascii_lowercase, *"yY'é7"]
    words = [start + piece for start in ("", "relevan", "abandonl", "disconnect") for piece in pieces]
    words += ["".join(rng.choices(pieces, k=rng.randrange(2, 5))) for _ in range(2000)]
    assert [stem_of("english", word.encode()).decode() for word in words] == algorithm.stemWords(words)


def test_every_language_stems_any_bytes():
    assert stem_of("german", "häuser".encode()) == b"haus"
    assert all(b"\xff" in stem_of(language, b"ab\xffing") for language in LANGUAGES)


@cache
def distance(one, other):
    if not one or not other:
        return len(one + other)
    replaced = distance(one[1:], other[1:]) + (one[0] != other[0])
    return min(replaced, distance(one[1:], other) + 1, distance(one, other[1:]) + 1)


def test_patterns_find_what_a_scan_finds():
    rng, shards = random.Random(1), Shards("SCHEMA t TEXT")
    words = {b"%03d" % n: "".join(rng.choices("abé", k=rng.randint(1, 6))) for n in range(600)}
    shards.write([[b"HSET", key, b"t", word.encode()] for key, word in words.items()])
    for edits in [1, 2, 3] * 4:
        wanted, wildcard = ("".join(rng.choices(letters, k=4)) for letters in ("abé", "aé*?"))
        near = [key for key, word in words.items() if distance(word, wanted) <= edits]
        assert found(shards, "%" * edits + wanted + "%" * edits) == near
        assert found(shards, f"w'{wildcard}'") == [key for key in words if fnmatchcase(words[key], wildcard)]


def test_document_beyond_the_limit_of_stemming_is_found_and_such_a_query_is_rejected():
    shards = Shards("LANGUAGE english SCHEMA t TEXT")
    words = [f"w{n:099}" for n in range(limits.MAX_DOCUMENT_STEMMED_BYTES // 100 + 1)]
    shards.write([[b"HSET", b"k", b"t", " ".join([*words, "running"]).encode()]])
    assert shards.info()[b"hash_indexing_failures"] == 1
    assert (found(shards, "runs"), found(shards, "walks")) == ([b"k"], [])
    for query in (" ".join(words[:41]), "%x% " * 129, f"w'{'?' * 129}'"):
        with pytest.raises(CommandError, match="exceeds the maximum"):
            found(shards, query)


def test_index_of_format_10_keeps_its_stored_form():
    definition = parse_definition(1, b"FT.CREATE i SCHEMA t TEXT".split())
    old = msgspec.structs.replace(definition, keeps_statistics=False)
    assert old.stored_form() == msgspec.structs.astuple(old)[:7]
