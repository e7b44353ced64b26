"""A model holds only if its handlers ran and a property could have failed."""

import pytest

from comity.explorer import Bounds, Model, Unexplorable, explore


class Token(Model):
    bounds = Bounds(operations=0)

    def start(self, turn):
        if turn.node == turn.nodes[0]:
            turn.send(turn.nodes[1], "token")
        return "waits"

    def receive(self, turn, state, sender, message):
        return "holds" if message == "token" else state

    def check(self, states):
        return list(states.values()).count("holds") <= 1


def variant(**methods):
    return type("Variant", (Token,), methods)()


def takes(*_):
    return "holds"


def one_timer(*_):
    return ["timer"]


@pytest.mark.parametrize(
    ("bound", "methods"),
    [("timeouts", {"timers": one_timer, "timeout": takes}), ("crashes", {"crash": takes})],
)
def test_handler_runs_unless_its_bound_is_set_to_zero(bound, methods):
    model = variant(**methods)
    assert explore(model).verdict == explore(model, Bounds(nodes=2)).verdict == "broken"
    assert explore(model, Bounds(**{bound: 0})).verdict == "held"


@pytest.mark.parametrize(
    ("methods", "words"),
    [
        ({"timeout": takes}, "`timeout` never ran"),
        ({"timers": one_timer, "on_timeout": takes}, "`timeout` never ran"),
        ({"observe": takes}, "`observe` never ran"),
        ({"request": takes, "requests": (), "bounds": Bounds()}, "`request` never ran"),
        ({"receive": lambda _, turn, state, *rest: state, "crash": takes}, "no message had an effect"),
    ],
)
def test_handler_that_never_ran_leaves_the_model_untested(methods, words):
    result = explore(variant(**methods))
    assert (result.verdict, words in result.untested) == ("nothing tested", True)


def test_invariant_returns_a_bool_or_nothing():
    assert explore(Token()).verdict == "held"
    assert explore(variant(check=lambda *_: False)).violation == "`check` returned False"
    with pytest.raises(Unexplorable, match="returned 'two holders'"):
        explore(variant(check=lambda *_: "two holders"))


def test_register_that_never_answers_a_read_is_untested():
    def request(_, turn, state, operation):
        if operation.kind == "write":
            turn.answer(operation)
        return state

    assert explore(variant(request=request, check=Model.check), Bounds()).verdict == "nothing tested"
