"""The pages in docs/contributing name only code that exists, and the site drops their source links."""

import ast
import functools
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
from tools.docs.source_links import on_page_markdown

ROOT = Path(__file__).parents[3]
SOURCE = ROOT / "src" / "comity"
PAGES = ROOT / "docs" / "contributing"
LIFE, GUIDE = PAGES / "life-of-a-command.md", PAGES / "source-guide.md"
SAFETY = SOURCE / "node" / "fast_path" / "README.md"
RECIPES = [SOURCE / folder / "README.md" for folder in ("checkers", "node", "protocols", "store/types")]
RECIPES += [GUIDE, ROOT / "benchmarks" / "shortcuts" / "README.md"]


@functools.cache
def definitions(path):
    """Return a module's classes and functions, and the methods and fields of its classes as `Class.name`."""
    names = set()
    for node in ast.parse(path.read_text()).body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef):
            names.add(node.name)
        for member in node.body if isinstance(node, ast.ClassDef) else ():
            if isinstance(member, ast.FunctionDef | ast.AsyncFunctionDef):
                names.add(f"{node.name}.{member.name}")
            elif isinstance(member, ast.AnnAssign):
                names.add(f"{node.name}.{ast.unparse(member.target)}")
    return names


@pytest.mark.slow
def test_linked_names_are_defined_in_the_linked_files():
    links = [
        (name, page.parent / target)
        for page in (LIFE, SAFETY, SOURCE / "node" / "README.md")
        for name, target in re.findall(r"\[`([^`]+)`\]\(([^)#]+(?:\.py|/))\)", page.read_text())
    ]
    assert links
    assert [path for _, path in links if not path.exists()] == []
    assert [name for name, path in links if "/" not in name and name not in definitions(path)] == []


def test_named_methods_exist():
    sources = {path: path.read_text() for path in SOURCE.rglob("*.py")}
    named = re.findall(
        r"`([A-Z][a-z]\w*)\.(\w+)`", "".join(page.read_text() for page in [LIFE, SAFETY, *RECIPES])
    )
    assert named
    missing = [
        f"{owner}.{name}"
        for owner, name in named
        if not any(
            f"{owner}.{name}" in definitions(path)
            for path, text in sources.items()
            if f"class {owner}" in text
        )
    ]
    assert missing == []


def test_paths_in_the_recipes_exist():
    added = (SOURCE / "simulator" / "README.md").read_text().partition("## Adding a fault")[2]
    paths = re.findall(r"`(\w+/[\w/.]*)`", added + "".join(page.read_text() for page in RECIPES))
    assert paths
    assert [path for path in paths if not (SOURCE / path).exists() and not (ROOT / path).exists()] == []


def test_paths_on_the_page_of_the_self_tests_exist():
    page = ROOT / "src" / "comity_selftest" / "README.md"
    paths = re.findall(r"(?:`|\]\()([\w.]+/[\w/.-]*)[`#)]", page.read_text())
    assert paths
    assert [path for path in paths if not (page.parent / path).exists() and not (ROOT / path).exists()] == []


def test_package_list_is_complete_and_marks_the_public_packages():
    rows = re.findall(r"^\| `(\w+)/` \| \d+ \|( yes)? \|", (SOURCE / "README.md").read_text(), re.MULTILINE)
    interfaces = (ROOT / "docs" / "reference" / "public-interfaces.md").read_text()
    public = set(re.findall(r"^\| `comity\.(\w+)", interfaces, re.MULTILINE))
    packages = [path.parent.name for path in SOURCE.glob("*/__init__.py")]
    assert {name: bool(mark) for name, mark in rows} == {name: name in public for name in packages}


def on_site(markdown):
    file = SimpleNamespace(abs_src_path=str(LIFE), src_uri=LIFE.name)
    return on_page_markdown(markdown, page=SimpleNamespace(file=file))


def test_hook_replaces_source_links_and_keeps_other_links(caplog):
    assert on_site("[a](a.md), [`Host`](../../src/comity/node/host.py#L1)") == "[a](a.md), `Host`"
    assert caplog.records == []


def test_hook_warns_about_a_missing_source_file(caplog):
    on_site("[`Gone`](../../src/comity/gone.py)")
    (record,) = caplog.records
    assert (record.name.partition(".")[0], record.levelname) == ("mkdocs", "WARNING")
    assert "gone.py" in record.getMessage()
