"""Searches the manual with SQLite's FTS5, which stems the words and ranks the sections by BM25.

The index is built in memory for each search, so it is never out of date. A newcomer rarely asks in the
manual's own words, so a section can also have phrases in the subject index, `search-terms.toml`.
"""

import re
import sqlite3
import tomllib
from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

from comity.ops.errors import CommandError
from comity.ops.manual import CHANGELOG, folder, pages, sections, title

MAX_HITS = 10

_STOP_WORDS = frozenset(
    """a about an and any are as at be but by can could did do does for from had has have how i if in into is
    isn it its me much my of on or our s should so t that the their them then there this to was we were what
    when where which who why will with would you your""".split()  # noqa: SIM905
)
"""The words that make a question of some keywords. Many are rare in a manual, so BM25 would favour them."""

_NOT_SEARCHED = ("README", CHANGELOG)
"""These pages list topics or past releases, and answer no question about this one."""

_WEIGHTS = {
    "getting-started": 1.0,
    "concepts": 1.0,
    "developing": 1.0,
    "operating": 1.0,
    "library": 0.9,
    "reference": 0.8,
}
_BACKGROUND_WEIGHT = 0.6
"""A folder's factor for scores. The guides answer most questions, and link to the other pages."""

_WORD = re.compile(r"(?<=--)\w+(?:-\w+)+|\d+(?:\.\d+)+|\w+")
"""A flag or a version number is searched as one phrase."""
_LINK = re.compile(r"\[([^\]]*)\]\([^)]*\)")
_MARKUP = re.compile(r"<!--.*?-->|^ *```\w*|^\|[-:| ]+$|\*\*|`", re.MULTILINE)

_CREATE = """
    CREATE VIRTUAL TABLE manual
    USING fts5(page, heading, terms, body, reference UNINDEXED, weight UNINDEXED, tokenize=porter);
    CREATE VIRTUAL TABLE subjects USING fts5(page, heading, terms, tokenize=porter);
"""
_COPY_SUBJECTS = (
    "INSERT INTO subjects (rowid, page, heading, terms) SELECT rowid, page, heading, terms FROM manual"
)
_SELECT = """
    WITH subject AS MATERIALIZED
    (SELECT rowid, bm25(subjects) AS score FROM subjects WHERE subjects MATCH :query)
    SELECT reference, snippet(manual, 3, '', '', '...', 28)
    FROM manual LEFT JOIN subject ON subject.rowid = manual.rowid WHERE manual MATCH :query
    ORDER BY bm25(manual, 2, 2, 2, 1) * weight + coalesce(score, 0), reference LIMIT :limit
"""
"""The words that say what a section is about count twice. They are also scored alone, because BM25 would
otherwise discount them in a long section.
"""


class Hit(NamedTuple):
    """A section, as `PAGE#SECTION`, and the part of its text that matches best."""

    reference: str
    excerpt: str


def best_sections(question: str) -> list[Hit]:
    """Return the sections that best match the words of `question`, the best first.

    Nothing in `question` is query syntax. Raise `CommandError` if no section has any of its words.
    """
    words = list(dict.fromkeys(_WORD.findall(question.lower())))
    keywords = [word for word in words if word not in _STOP_WORDS] or words
    if not keywords:
        raise CommandError(f"no section matches {question!r}, which has no words", 1)
    with closing(sqlite3.connect(":memory:")) as index:
        index.executescript(_CREATE)
        index.executemany("INSERT INTO manual VALUES (?, ?, ?, ?, ?, ?)", _rows())
        index.execute(_COPY_SUBJECTS)
        query = " OR ".join(f'"{word}"' for word in keywords)
        hits = [Hit(*row) for row in index.execute(_SELECT, {"query": query, "limit": MAX_HITS})]
    if not hits:
        raise CommandError(f"no section matches {question!r}; try other words", 1)
    return hits


def subject_index() -> dict[str, str]:
    """Return the phrases that lead to a section, by `PAGE#SECTION`."""
    by_page = tomllib.loads((folder() / "search-terms.toml").read_text(encoding="utf-8"))
    return {f"{page}#{anchor}": terms for page, each in by_page.items() for anchor, terms in each.items()}


def _rows() -> Iterator[tuple[str, str, str, str, str, float]]:
    """Yield the index's row for each section that has text of its own."""
    terms = subject_index()
    for name, file in pages().items():
        if name in _NOT_SEARCHED:
            continue
        page, weight = title(file), _WEIGHTS.get(name.partition("/")[0], _BACKGROUND_WEIGHT)
        for anchor, text in sections(file.read_text(encoding="utf-8"), with_subsections=False).items():
            heading, _, body = text.partition("\n")
            if words := _MARKUP.sub("", _LINK.sub(r"\1", body)).split():
                reference = f"{name}#{anchor}"
                yield page, heading, terms.get(reference, ""), " ".join(words), reference, weight
