"""Every feature either works in a scenario, or the server reports that it does not."""

import pytest
from tests.conformance.scenarios import Scenario, all_scenarios, database_scenarios, pairs, pairwise, run
from tests.conformance.tables import FEATURES

PAIRWISE = pairwise()


def check(scenario, features):
    outcomes = run(scenario, features)
    wrong = [name for name in features if outcomes[name] != scenario.expected(name)]
    assert not wrong, "\n".join(
        f"{name}: expected '{scenario.expected(name)}', got: {outcomes[name]}" for name in wrong
    )


@pytest.mark.slow
@pytest.mark.parametrize("scenario", PAIRWISE, ids=str)
def test_pairwise_cells_have_the_documented_outcome(scenario):
    check(scenario, PAIRWISE[scenario])


@pytest.mark.slow
@pytest.mark.parametrize("scenario", [Scenario("raft", 1, "restarted", "raft", 1, database=1)], ids=str)
def test_every_feature_works_in_a_numbered_database(scenario):
    check(scenario, list(FEATURES))


def test_database_can_be_created_in_an_external_backend():
    check(Scenario("engine", 1, "fresh", "engine", 1, database=1), ["strings"])


@pytest.mark.soak
@pytest.mark.parametrize("scenario", [*all_scenarios(), *database_scenarios()], ids=str)
def test_all_cells_have_the_documented_outcome(scenario):
    check(scenario, list(FEATURES))


def test_the_pairwise_plan_covers_every_pair_of_values():
    possible = {pair for scenario in all_scenarios() for name in FEATURES for pair in pairs(scenario, name)}
    covered = {
        pair for scenario, names in PAIRWISE.items() for name in names for pair in pairs(scenario, name)
    }
    assert possible - covered == set()
