"""The consistency model reference gives a definition, a formula and a source for every model."""

from pathlib import Path

import pytest

from comity.checkers.models import MODELS, OPT_IN_MODELS

PAGE = (Path(__file__).parents[3] / "docs/reference/consistency-models.md").read_text()


@pytest.mark.parametrize("model", [*MODELS, *OPT_IN_MODELS])
def test_every_model_has_sentences_a_formula_and_a_source(model: str) -> None:
    section = PAGE.split(f"## `{model}`\n")[1].split("\n##")[0].strip()
    sentences, formula = section.split("\n\n")[:2]
    assert sentences.count(". ") + sentences.count(".\n") == 1, "two sentences"
    assert all(line.startswith("    ") for line in formula.splitlines())
    source = section.split("\n\n")[2].splitlines()
    assert any(year in " ".join(source) for year in ("19", "20"))
