"""The manual and the READMEs in the source tree name only code and files that exist."""

import functools
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
SOURCE = ROOT / "src" / "comity"
MANUAL = sorted((ROOT / "docs").rglob("*.md"))
SOURCE_PAGES = sorted([*SOURCE.parent.rglob("*.md"), *(ROOT / "docs" / "contributing").glob("*.md")])

FENCED = re.compile(r"^ *```(\w*)\n(.*?)^ *```", re.DOTALL | re.MULTILINE)
LEADING_NAME = re.compile(r"([A-Za-z_][\w.]*)(?:\(.*|=.*)?")
CODE_LIKE = re.compile(r".*_.*|[A-Z][a-z].*")
"""A name with an underscore, or the name of a class. Other words in backticks are often data."""
CONSTANT_ARGUMENT = re.compile(r"\w=([A-Z][A-Z_]+)\b")
REMOVED = re.compile(r"^\| Removed \| Replacement \|\n(?:\|.*\n)+", re.MULTILINE)
"""The upgrade page's table of removed names."""
REPOSITORY_PATH = re.compile(r"(?:src|tests|tools|docs|examples|benchmarks|deploy)/[\w./-]*")

FOREIGN = {
    *("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION"),
    *("enable_ipv6", "tls_config", "basic_auth", "ComityClocksDiffer"),
    *("visibility_timeout", "acks_late", "pg_signal_backend", "verify_version"),
    *("failure_ttl", "result_ttl", "dead_max_jobs", "dead_message_ttl"),
    *("ClientOptions", "WithRetry", "default_socket_timeout", "ClientSetInfoConfig.DISABLED"),
    *("RedisClient.setOptions", "LettuceClientOptionsBuilderCustomizer", "ClusterClient"),
    *("REPOSITORY_URL", "APP_PASSWORD", "MONITOR_PASSWORD", "WITH_REVERSE"),
    *("Ki", "Mi", "Gi", "Ti", "TiB", "_s"),
}
"""Names in the configuration of other programs, placeholders, and units."""


@functools.cache
def words_in(*folders: str) -> frozenset[str]:
    """Return the words in the code and in the file names of these folders, except for this file."""
    paths = [
        path
        for folder in folders
        for path in (ROOT / folder).rglob("*")
        if path.suffix in (".py", ".lua", ".toml", ".yaml", ".sh", ".service") and path != Path(__file__)
    ]
    return frozenset(word for path in paths for word in re.findall(r"\w+", f"{path.name} {path.read_text()}"))


@functools.cache
def constants() -> frozenset[str]:
    text = "\n".join(path.read_text() for path in SOURCE.rglob("*.py"))
    return frozenset(re.findall(r"^([A-Z_]+)(?::.*)? = ", text, re.MULTILINE))


def spans(text: str) -> list[str]:
    return re.findall(r"`([^`]+)`", FENCED.sub("", text))


def unknown_names(text: str, known: frozenset[str]) -> list[str]:
    """Return the names in backticks that contain an unknown word, and undefined constants in examples."""
    names = [found[1] for span in spans(text) if (found := LEADING_NAME.fullmatch(span))]
    unknown = [
        name
        for name in names
        if CODE_LIKE.fullmatch(name)
        and name not in FOREIGN
        and f"def {name}(" not in text
        and not (words_in("tests") if name.startswith("test_") else known).issuperset(name.split("."))
    ]
    for language, block in FENCED.findall(text):
        used = CONSTANT_ARGUMENT.findall(block) if language == "python" else []
        unknown += [name for name in used if name not in constants() | FOREIGN and f"{name} = " not in text]
    return unknown


def metric_names() -> set[str]:
    """Return the metrics, whose names the source composes. Another test compares their table with a node."""
    page = (ROOT / "docs" / "reference" / "metrics.md").read_text()
    rows = re.findall(r"^\| `(\w+)` \| (counter|gauge|histogram) ", page, re.MULTILINE)
    return {name for name, _ in rows} | {f"{name}_total" for name, kind in rows if kind == "counter"}


def missing_paths(text: str) -> list[str]:
    paths = [span for span in spans(text) if REPOSITORY_PATH.fullmatch(span)]
    return [path for path in paths if not (ROOT / path).exists()]


def by_page(pages, check):
    return {str(page.relative_to(ROOT)): found for page in pages if (found := check(page.read_text()))}


@pytest.mark.slow
def test_pages_about_the_source_name_only_what_it_contains():
    assert by_page(SOURCE_PAGES, lambda text: unknown_names(text, words_in("src"))) == {}


@pytest.mark.slow
def test_manual_names_only_what_the_repository_contains():
    known = words_in("src", "tests", "tools", "examples", "benchmarks", "deploy") | metric_names()
    assert by_page(MANUAL, lambda text: unknown_names(REMOVED.sub("", text), known)) == {}


def test_named_files_exist():
    assert by_page([*MANUAL, *SOURCE_PAGES], missing_paths) == {}


@pytest.mark.parametrize(
    ("text", "unknown"),
    [
        ("`RaftCore.propose` and `election_ns`", []),
        ("`RaftCore.propose_twice`", ["RaftCore.propose_twice"]),
        ("`Vanished(name=1)`", ["Vanished"]),
        ("```python\ncommand(key=ONE_KEY, access=UPDATE)\n```", ["UPDATE"]),
    ],
)
def test_check_finds_stale_names(text, unknown):
    assert unknown_names(text, words_in("src")) == unknown
