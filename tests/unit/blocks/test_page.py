"""The examples of docs/learning/building-blocks.md run, and the README leads to each."""

import pkgutil
import re
from pathlib import Path

import pytest
from tools.run_examples import examples, run_example

from comity import blocks

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs/learning/building-blocks.md"
EXAMPLES = examples(PAGE)


@pytest.mark.parametrize("number", range(len(EXAMPLES)))
def test_example_runs(number):
    run_example(EXAMPLES[number], PAGE)


def test_every_module_has_an_example():
    modules = {each.name for each in pkgutil.iter_modules(blocks.__path__) if not each.name.startswith("_")}
    assert set(re.findall(r"from comity\.blocks\.(\w+)", "".join(EXAMPLES))) == modules


def test_readme_links_every_example():
    links = re.findall(r"building-blocks\.md#([\w-]+)", (ROOT / "README.md").read_text())
    assert len(set(links)) == len(EXAMPLES)
