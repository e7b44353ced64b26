"""The manual's tables of guarantees match the protocols, and the pages and tests that they name exist."""

import importlib.util
import re
from pathlib import Path
from types import ModuleType

import pytest

from comity.protocols import load

ROOT = Path(__file__).parents[3]


def read(page: str) -> str:
    return (ROOT / "docs" / page).read_text(encoding="utf-8")


def table(text: str, header: str) -> dict[str, str]:
    """Return the rows of the first two-column table with this header."""
    rows = text.partition(f"{header}\n|---|---|\n")[2].partition("\n\n")[0]
    return dict(row.strip("| ").split(" | ") for row in rows.splitlines())


@pytest.fixture(scope="module")
def build() -> ModuleType:
    spec = importlib.util.spec_from_file_location(
        "keyspaces_build", ROOT / "tools" / "docs" / "replication_modes.py"
    )
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_generated_tables_are_up_to_date(build: ModuleType) -> None:
    assert build.main(["--check"]) == 0, "run make docs"


WITH_GUARANTEES = [name for name, protocol in load().items() if protocol.promise is not None]


def test_every_protocol_with_guarantees_has_a_row(build: ModuleType) -> None:
    # Its guarantees depend on the backend.
    assert {name for name, _ in build.KINDS.values()} == set(WITH_GUARANTEES) - {"engine"}


@pytest.mark.parametrize(
    "page", ["concepts/replication-modes.md", "concepts/consistency.md", "reference/modes.md"]
)
def test_every_link_resolves(page: str) -> None:
    path = ROOT / "docs" / page
    links = re.findall(r"\]\(([^)#:]+)\)", read(page))
    assert links
    for link in links:
        assert (path.parent / link).resolve().is_file(), link


def test_every_protocol_has_a_section_and_a_readme() -> None:
    guide, protocols = read("concepts/consistency.md"), Path(__file__).parents[3] / "src/comity/protocols"
    assert "`src/comity/protocols/`" in read("reference/modes.md")
    for name in WITH_GUARANTEES:
        assert f"### {name}\n" in guide
        assert (protocols / name.replace("-", "_") / "README.md").is_file()


def test_every_default_guarantee_names_a_test_and_every_named_test_exists() -> None:
    evidence = read("reference/test-evidence.md")
    guarantees = table(read("concepts/guarantees.md"), "| Topic | Guarantee |")
    tests = table(evidence, "| Guarantee | Tests |")
    assert guarantees
    assert list(tests) == list(guarantees)
    assert [topic for topic, paths in tests.items() if not paths.endswith(".py`")] == []
    named = re.findall(r"`([\w/]+\.py)`", evidence)
    assert [path for path in named if not (ROOT / "tests" / path).is_file()] == []
