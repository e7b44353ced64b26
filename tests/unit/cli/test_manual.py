"""`comity manual`, and the messages that cite it."""

import ast
import re
from pathlib import Path

import pytest
from tests.support.cli_output import run_cli

from comity.learn.tour.steps import LESSONS
from comity.ops import manual
from comity.ops.errors import CommandError
from comity.ops.manual_search import MAX_HITS, best_sections, subject_index

SOURCE = Path(__file__).parents[3] / "src" / "comity"
CITATION = re.compile(r"comity manual\s+([\w-]+/[\w/#-]+)")
REPOSITORY_PAGE = re.compile(r"(?<![\w/])docs/[\w{]")


def texts_for_users(pattern: str) -> list[str]:
    """Return the strings that a user may see, from the source files that match a pattern.

    Docstrings count only in the help of commands, and in the starter files that `comity new` copies.
    """
    texts = []
    for path in SOURCE.rglob("*.py"):
        if re.search(pattern, source := path.read_text()):
            nodes = list(ast.walk(ast.parse(source)))
            shows_docstrings = {"cli", "skeletons"} & set(path.relative_to(SOURCE).parts)
            hidden = (
                set() if shows_docstrings else {each.value for each in nodes if isinstance(each, ast.Expr)}
            )
            texts += [ast.unparse(each) for each in nodes if isinstance(each, ast.JoinedStr)]
            texts += [
                str(each.value) for each in nodes if isinstance(each, ast.Constant) and each not in hidden
            ]
    return texts


@pytest.mark.slow
def test_every_cited_page_and_section_exists() -> None:
    cited = {each for text in texts_for_users("comity manual") for each in CITATION.findall(text)}
    assert "operating/disaster-recovery" in cited
    for reference in cited | {lesson.page for lesson in LESSONS.values()}:
        assert manual.read(reference).startswith("#")


@pytest.mark.slow
def test_no_message_cites_a_page_by_its_path_in_the_repository() -> None:
    assert [text for text in texts_for_users("docs/") if REPOSITORY_PAGE.search(text)] == []


def test_list_has_each_page_with_its_title(capsys: pytest.CaptureFixture[str]) -> None:
    code, out, _ = run_cli(capsys, "manual")
    assert code == 0
    assert re.search(r"^operating/tls +TLS and mTLS$", out, re.MULTILINE)


@pytest.mark.parametrize("page", ["operating/tls", "tls", "../operating/tls.md", "docs/operating/tls.md"])
def test_page_is_found_by_its_name_or_by_a_link(capsys: pytest.CaptureFixture[str], page: str) -> None:
    code, out, _ = run_cli(capsys, "manual", page)
    assert (code, out) == (0, (SOURCE.parents[1] / "docs/operating/tls.md").read_text())


@pytest.mark.parametrize(
    ("page", "advice"),
    [
        ("nothing", "`comity manual` lists the pages"),
        ("../../LICENSE", "there is no page"),
        ("security", "operating/security, reference/security"),
        ("tls#nothing", "renewal, revocation"),
    ],
)
def test_unknown_or_ambiguous_page_is_rejected_with_the_choices(
    capsys: pytest.CaptureFixture[str], page: str, advice: str
) -> None:
    code, out, err = run_cli(capsys, "manual", page)
    assert (code, out) == (2, "")
    assert advice in err


def test_section_of_an_installed_page_includes_its_subsections_and_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    package = tmp_path / "site-packages" / "comity"
    monkeypatch.setattr(manual, "_PACKAGE", package)
    with pytest.raises(CommandError, match="has no manual"):
        manual.read("page")

    section = "## A node's disk\n\n```sh\n# On node 1\n```\n\n### Details\n\n"
    (package / "docs").mkdir(parents=True)
    (package / "docs" / "page.md").write_text(f"# Page\n\n{section}## Next\n")
    assert manual.read("page#a-nodes-disk") == section


@pytest.mark.parametrize("page", ["changelog", "../../CHANGELOG.md"])
def test_changelog_with_the_steps_for_earlier_releases_is_a_page(page: str) -> None:
    assert manual.read(page) == (SOURCE.parents[1] / "CHANGELOG.md").read_text()


def test_search_leaves_out_the_changelog() -> None:
    hits = best_sections("Before you upgrade: fixes for lost or exposed data")
    assert not [each for each in hits if each.reference.startswith("changelog")]


def test_folder_stands_for_its_overview() -> None:
    assert manual.read("library").startswith("# The library")


def test_search_lists_readable_sections_with_excerpts_and_the_best_first(
    capsys: pytest.CaptureFixture[str],
) -> None:
    code, out, _ = run_cli(capsys, "manual", "--search", "Sizing DISK restore")
    found = re.findall(r"^(\S+)\n((?:    .*\n)+)", out, re.MULTILINE)
    assert (code, len(found), found[0][0]) == (0, MAX_HITS, "operating/sizing#disk-space-for-a-restore")
    assert "A restore loads the last snapshot" in found[0][1]
    assert all(manual.read(reference) for reference, _ in found)


@pytest.mark.parametrize(
    ("question", "section"),
    [
        ("My TLS certificates expire next week; how do I renew them?", "operating/tls#renewal"),
        ("What happens when a node's disk fills up?", "reference/node-errors#full-disk"),
        ("Does redis_exporter work, and which fields of INFO are real?", "reference/info#info-and-memory"),
        ("Can I upgrade from 0.5.0?", "reference/earlier-releases#upgrading-from-earlier-releases"),
        ("comity.client.leases.Lease", "developing/leases#leases-and-distributed-locks"),
        ("--raise-format", "reference/earlier-releases#a-cluster"),
        ("What is the biggest value that I can store?", "reference/limits#maximum-value-and-request-size"),
        (
            "One machine died for good; how do I put in a new one?",
            "operating/replacing-a-node#replacing-a-node",
        ),
    ],
)
def test_question_in_plain_words_finds_its_section(question: str, section: str) -> None:
    assert section in [each.reference for each in best_sections(question)[:3]]


def test_subject_index_names_only_sections_that_exist() -> None:
    known = {
        f"{name}#{anchor}"
        for name, file in manual.pages().items()
        for anchor in manual.sections(file.read_text())
    }
    assert subject_index().keys() - known == set(), "update search-terms.toml in docs"


@pytest.fixture
def small_manual(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(manual, "_PACKAGE", tmp_path / "src" / "comity")
    (tmp_path / "docs").mkdir()
    text = "# Page\n\nIt is not near.\n\n## Keys\n\nA node **rotates** its [`key`](hidden.md).\n"
    (tmp_path / "docs" / "page.md").write_text(text)
    (tmp_path / "docs" / "search-terms.toml").write_text('[page]\nkeys = "change secrets"\n')


@pytest.mark.usefixtures("small_manual")
def test_subject_index_finds_a_section_but_stays_out_of_its_excerpt() -> None:
    assert best_sections("How do I change a secret?") == [("page#keys", "A node rotates its key.")]


@pytest.mark.usefixtures("small_manual")
def test_search_stems_words_and_ignores_markup() -> None:
    assert best_sections("Is it rotating?") == [("page#keys", "A node rotates its key.")]
    with pytest.raises(CommandError, match="no section"):
        best_sections("hidden")


@pytest.mark.usefixtures("small_manual")
@pytest.mark.parametrize(
    "syntax", ['"', "NOT", "NEAR(", "heading:", "-", "^", "*", "';--", "_", "\0", "\udcff", "é"]
)
def test_search_takes_query_syntax_as_text(syntax: str) -> None:
    assert "page#keys" in [each.reference for each in best_sections(f"{syntax} rotate {syntax}")]


@pytest.mark.parametrize(
    ("words", "exit_code", "advice"),
    [
        (["--search", "(xyzzy"], 1, "other words"),
        (["--search", " "], 1, "no section"),
        (["tls", "--search", "disk"], 2, "not both"),
    ],
)
def test_search_that_cannot_answer_says_why(
    capsys: pytest.CaptureFixture[str], words: list[str], exit_code: int, advice: str
) -> None:
    code, out, err = run_cli(capsys, "manual", *words)
    assert (code, out) == (exit_code, "")
    assert advice in err
