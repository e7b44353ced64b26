"""What holds for every name in `comity.blocks`, and for the first program of every page about it."""

import importlib
import inspect
import os
import pkgutil
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tools.docs import library_reference
from tools.run_examples import examples

from comity import blocks

ROOT = Path(__file__).parents[3]
PAGES = sorted((ROOT / "docs/library").glob("*.md"))
NAMES_BY_MODULE = library_reference.names_by_module()
MODULES = [each.name for each in pkgutil.iter_modules(blocks.__path__) if not each.name.startswith("_")]
RUN_NODES = {"cluster", "replicated"}
"""The modules that are not small parts."""
ONLY_IN_THEIR_MODULE = {"quorums": {"explain", "quorums"}}
"""The package's attribute `quorums` is the module, and `explain` belongs with that function."""


def test_every_name_is_listed_once_and_shows_in_dir():
    listed = [name for names in NAMES_BY_MODULE.values() for name in names]
    assert sorted(listed) == sorted(blocks.__all__)
    assert set(listed) <= set(dir(blocks))


@pytest.mark.slow
@pytest.mark.parametrize("module", MODULES)
def test_package_exports_the_names_of_each_module(module):
    loaded = importlib.import_module(f"comity.blocks.{module}")
    names = set(getattr(loaded, "__all__", ())) - ONLY_IN_THEIR_MODULE.get(module, set())
    assert names <= set(blocks.__all__)
    assert [name for name in names if getattr(blocks, name) is not getattr(loaded, name)] == []
    assert set(NAMES_BY_MODULE.get(module, ())) <= names


@pytest.mark.slow
@pytest.mark.parametrize("module", NAMES_BY_MODULE)
def test_every_name_has_a_docstring_and_every_class_a_repr(module):
    values = {name: getattr(blocks, name) for name in NAMES_BY_MODULE[module]}
    source = f"comity.blocks.{module}"
    assert [name for name in values if not library_reference.definition(source, name)[1]] == []
    classes = [each for each in values.values() if inspect.isclass(each)]
    concrete = [each for each in classes if not getattr(each, "_is_protocol", False)]
    assert [each for each in concrete if each.__repr__ is object.__repr__] == []


@pytest.mark.slow
@pytest.mark.parametrize("module", sorted(NAMES_BY_MODULE.keys() - RUN_NODES))
def test_small_part_loads_no_server(module):
    program = (
        f"import sys; from comity.blocks import {', '.join(NAMES_BY_MODULE[module])}; print(*sys.modules)"
    )
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert f"comity.blocks.{module}" in loaded
    assert {"comity.server", "comity.node", "comity.simulator", "comity.store.machine"} & set(loaded) == set()


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_first_program_has_at_most_20_lines(page):
    assert len(examples(page)[0].strip().splitlines()) <= 20


@pytest.mark.slow
def test_type_checker_accepts_every_first_program_and_sees_every_name(tmp_path):
    for page in PAGES:
        (tmp_path / f"page_{page.stem.replace('-', '_')}.py").write_text(examples(page)[0])
    (tmp_path / "names.py").write_text(f"from comity.blocks import {', '.join(blocks.__all__)}\n")
    # As for a user, comity is an installed package: it needs its py.typed, and has no settings of its own.
    command = [
        sys.executable,
        "-m",
        "mypy",
        "--strict",
        "--warn-unreachable",
        "--config-file",
        os.devnull,
        ".",
    ]
    environment = os.environ | {"PYTHONPATH": str(ROOT / "src"), "MYPYPATH": ""}
    # mypy reuses the results of `make lint` for the modules whose source and options are the same.
    cache = tmp_path / ".mypy_cache"
    if (ROOT / cache.name).exists():
        shutil.copytree(ROOT / cache.name, cache)
    environment["MYPY_CACHE_DIR"] = str(cache)
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
def test_reference_is_up_to_date():
    is_current = library_reference.PAGE.read_text() == library_reference.page()
    assert is_current, "run python -m tools.docs.library_reference"
