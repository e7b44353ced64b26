"""The model accepts the searches that a full scan explains, and rejects stale or wrong results."""

import pytest

from comity.formats import resp
from comity.simulator.commands.queries import ALIAS, EXTRA_SCHEMA, Around, Between, CreateIndex, Search, Word
from comity.simulator.commands.steps import Step, command, wire
from comity_selftest.commands.documents import packed
from comity_selftest.model.history import ConnectionHistory, Exchange, RoundHistory, SearchHistory
from comity_selftest.model.search import find_fault
from comity_selftest.model.server import Model, Request, Rules

INDEX = CreateIndex("first", prefixes=("h",))
SMALL = Search("first", Between("0", "(5"), returned=())
ONE, UNKNOWN = resp.integer(1), b"-Unknown index name\r\n"
RULES = Rules(1000, 1100, {}, False, {})

Sent = tuple[Step, bytes, int, int]
"""A step of one command, its reply, and the times of both."""


def found(*keys: str, total: int | None = None) -> bytes:
    return resp.array([resp.integer(total or len(keys)), *(resp.bulk(key.encode()) for key in keys)])


def fits(
    *sent: Sent, shards: bool = False, indexes: tuple[bool, bool] = (True, True), gone: str = ""
) -> bool:
    """Each step has its own connection. `indexes` says whether the index exists before and after, and `gone`
    names the written keys that do not exist after.
    """
    exchanges = [Exchange(wire(step)[0], start, reply, end) for step, reply, start, end in sent]
    writes = [each.words for each in exchanges if not each.words[0].startswith(b"FT.")]
    data = next(Model().outcomes(Request(writes, is_transaction=True), {}, RULES)).writes
    steps = {tuple(each.words): step for each, (step, *_) in zip(exchanges, sent, strict=True)}
    history = RoundHistory(
        0,
        [ConnectionHistory(number, 1, [each]) for number, each in enumerate(exchanges)],
        {},
        {key: stored for key, stored in data.items() if stored and key[1].decode() not in gone.split()},
        RULES,
        lambda key: key if shards else 0,
        searches=SearchHistory(
            *({(0, b"first"): INDEX} if exists else {} for exists in indexes),
            {words: step for words, step in steps.items() if isinstance(step, CreateIndex)},
            {words: step for words, step in steps.items() if isinstance(step, Search)},
        ),
    )
    return find_fault(Model(), history) is None


def write(key: str, number: object, start: int, end: int) -> Sent:
    return command("HSET", key, "b", number), ONE, start, end


def test_search_finds_exactly_the_acknowledged_matches() -> None:
    writes = [write("h0", 1, 0, 1), write("h1", 5, 0, 1), write("h2", "x", 0, 1), write("other", 1, 0, 1)]
    assert fits(*writes, (SMALL, found("h0"), 2, 3))
    for wrong in (found(), found("h0", "h1"), found("h0", "h2"), found("h0", "other"), found("h0", total=2)):
        assert not fits(*writes, (SMALL, wrong, 2, 3))


@pytest.mark.parametrize("shards", [False, True])
def test_search_sees_no_later_write_without_an_earlier_one(shards: bool) -> None:
    writes = write("h0", 1, 1, 2), write("h1", 1, 3, 4)
    replies = found(), found("h0"), found("h0", "h1"), found("h1")
    assert [fits(*writes, (SMALL, each, 0, 5), shards=shards) for each in replies] == [
        True,
        True,
        True,
        False,
    ]


@pytest.mark.parametrize("shards", [False, True])
def test_page_follows_the_sort_order_and_counts_all_matches(shards: bool) -> None:
    writes = [write(f"h{at}", number, 0, 1) for at, number in enumerate((2, 3, 2, 1))]
    search = Search("first", sort_by="b", is_descending=True, offset=1, count=2, returned=())
    replies = found("h0", "h2", total=4), found("h2", "h0", total=4), found("h0", "h2", total=3)
    assert [fits(*writes, (search, each, 2, 3), shards=shards) for each in replies] == [True, False, False]


def test_nearest_document_comes_with_its_distance() -> None:
    writes = [(command("HSET", f"h{x}", "0", packed((x, 0))), ONE, 0, 1) for x in (0, 3)]
    search = Search("first", nearest=1, vector=(2, 1), returned=("d",))

    def is_accepted(key: bytes, distance: bytes) -> bool:
        reply = resp.array([ONE, resp.bulk(key), resp.array([resp.bulk(b"d"), resp.bulk(distance)])])
        return fits(*writes, (search, reply, 2, 3), shards=True)

    assert [is_accepted(b"h3", b"2"), is_accepted(b"h3", b"3"), is_accepted(b"h0", b"5")] == [
        True,
        False,
        False,
    ]


def test_key_that_a_read_has_seen_expire_is_not_found() -> None:
    sent = [write("h0", 1, 0, 1), (command("PEXPIRE", "h0", 20), ONE, 2, 3)]
    gone = (command("DEL", "h0"), resp.integer(0), 4, 5)
    assert fits(*sent, gone, (SMALL, found(), 6, 7))
    assert not fits(*sent, gone, (SMALL, found("h0"), 6, 7))


def test_dd_deletes_exactly_the_documents_but_may_miss_a_concurrent_write() -> None:
    writes = [write("h0", 1, 0, 1), write("h1", 1, 3, 4), write("h2", "x", 0, 1), write("other", 1, 0, 1)]
    drop = (command("FT.DROPINDEX", "first", "DD"), resp.OK, 2, 5)
    outcomes = ["h0", "h0 h1", "", "h1", "h0 h2", "h0 other"]
    assert [each for each in outcomes if fits(*writes, drop, indexes=(True, False), gone=each)] == outcomes[
        :2
    ]


def test_index_exists_from_its_acknowledgement_until_a_flush() -> None:
    create, flush = (INDEX, resp.OK, 0, 5), (command("FLUSHDB"), resp.OK, 8, 9)
    assert fits(create, (SMALL, UNKNOWN, 4, 6), (SMALL, found(), 1, 2), indexes=(False, True))
    assert not fits(create, (SMALL, UNKNOWN, 6, 7), indexes=(False, True))
    assert fits(create, flush, (SMALL, UNKNOWN, 10, 11), indexes=(False, False))
    assert not fits(create, flush, (SMALL, found(), 10, 11), indexes=(False, False))
    assert not fits(create, flush, indexes=(False, True))


def test_alias_ends_with_its_index() -> None:
    add = (command("FT.ALIASADD", ALIAS, "first"), resp.OK, 0, 1)
    changes = [add, (command("FT.DROPINDEX", "first"), resp.OK, 4, 5), (INDEX, resp.OK, 6, 7)]
    for at, right, wrong in ((2, found(), UNKNOWN), (8, UNKNOWN, found())):
        assert fits(*changes, (Search(ALIAS), right, at, at + 1))
        assert not fits(*changes, (Search(ALIAS), wrong, at, at + 1))


def test_added_field_covers_old_documents_from_its_acknowledgement() -> None:
    sent = [
        (command("HSET", "h0", "$.g", "10,50"), ONE, 0, 1),
        (command("FT.ALTER", "first", "SCHEMA", "ADD", *EXTRA_SCHEMA), resp.OK, 4, 5),
        (command("FT.DROPINDEX", "first"), resp.OK, 8, 9),
    ]
    search = Search("first", Around("10.01,50", 1), returned=())
    replies = [b"-Unknown field\r\n", found("h0"), found()]
    for at, wanted in ((2, replies[:1]), (4, replies[:2]), (6, replies[1:2])):
        assert [
            each for each in replies if fits(*sent, (search, each, at, at + 1), indexes=(True, False))
        ] == wanted


def test_ranked_page_starts_with_the_best_match() -> None:
    writes = [
        (command("HSET", f"h{at}", "c", text), ONE, 0, 1) for at, text in enumerate(("red pear", "red"))
    ]
    search = Search("first", Word("red", False), count=1, returned=(), scorer="BM25STD")
    assert fits(*writes, (search, found("h1", total=2), 2, 3), shards=True)
    assert not fits(*writes, (search, found("h0", total=2), 2, 3), shards=True)
