"""The model checker's models keep the classes and methods of each release, and subclasses still work."""

import ast
from pathlib import Path

import pytest
from tests.releases.old_sources import RELEASES, files_of

from comity.explorer import Bounds, explore
from comity.explorer.models import MODELS, synod


def missing_from(owner, tree):
    for node in tree.body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef) and not node.name.startswith("_"):
            if not hasattr(owner, node.name):
                yield f"{owner.__name__}.{node.name}"
            elif isinstance(node, ast.ClassDef):
                yield from missing_from(getattr(owner, node.name), node)


@pytest.mark.parametrize("release", RELEASES[1:])
def test_models_keep_their_classes_and_methods(release):
    for path, source in files_of(release, ("src/comity/explorer/models",)).items():
        if not (name := Path(path).stem).startswith("_"):
            assert list(missing_from(MODELS[name], ast.parse(source))) == []


class IgnoresVotes(synod.Synod):
    def latest(self, votes):
        return synod.Vote()


class NeedsNoQuorum(synod.Synod):
    def count(self, turn, state, node):
        return super().count(turn, state._replace(heard=frozenset(turn.nodes)), node)


class SortsVotes(synod.Synod):
    def latest(self, votes):
        return super().latest(sorted(votes))


class HasOwnCount(synod.CountsTwice):
    count = 0


@pytest.mark.slow_after_first
@pytest.mark.parametrize("model", [NeedsNoQuorum, IgnoresVotes, HasOwnCount])
def test_bug_in_a_subclass_of_synod_is_found(model):
    assert "the decree" in repr(explore(model(), Bounds(operations=2, duplicates=1)))


def test_correct_subclass_of_synod_holds():
    assert explore(SortsVotes(), Bounds(operations=2, crashes=1)).verdict == "held"
