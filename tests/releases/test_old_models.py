"""The model checker's models keep the classes and methods of each release, and subclasses still work."""

import ast
import copy
from pathlib import Path

import pytest
from tests.releases.old_sources import FIFTH, RELEASES, files_of

from comity.explorer import Bounds, explore
from comity.explorer.models import MODELS, synod


def missing_from(owner, tree):
    for node in tree.body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef) and not node.name.startswith("_"):
            if not hasattr(owner, node.name):
                yield f"{owner.__name__}.{node.name}"
            elif isinstance(node, ast.ClassDef):
                yield from missing_from(getattr(owner, node.name), node)


@pytest.mark.slow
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


def test_priest_takes_the_fields_of_either_model():
    vote, empty = synod.Vote(1, 7), synod.frozen({})
    assert synod.Priest(2, vote).vote == synod.Priest(vote=vote).vote == vote
    for state in synod.Priest(empty, empty, 3), synod.Priest(roles=empty, disk=empty, wish=3):
        assert isinstance(state, synod.Priest)
        assert copy.deepcopy(state).wish == 3


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Synod", "AnyVote", "ForgetsPromise"])
def test_released_model_gives_the_same_result_as_a_subclass_of_synod(name):
    (source,) = files_of(FIFTH, ("src/comity/explorer/models/synod.py",)).values()
    (tree,) = (each for each in ast.parse(source).body if getattr(each, "name", "") == name)
    tree.bases = [ast.Name("Synod")]
    released, today = {"__name__": __name__}, vars(synod) | {"__name__": __name__}
    exec(source, released)
    exec(ast.unparse(tree), today)
    old, new = (explore(each[name](), Bounds(operations=2, crashes=1)) for each in (released, today))
    assert (new.verdict, new.states) == (old.verdict, old.states)
