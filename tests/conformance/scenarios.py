"""Crosses the tables into scenarios, and runs features in one scenario."""

import traceback
from itertools import product
from typing import NamedTuple

from tests.conformance import tables
from tests.conformance.deployment import Deployment, UnsupportedError
from tests.conformance.probes import IneffectiveError
from tests.conformance.states import STATES
from tests.conformance.tables import FEATURES, MODES, REJECTED, REPORTED, WORKS


class Scenario(NamedTuple):
    """A keyspace in one state. It is created with `first_mode` and `first_shards`."""

    mode: str
    shards: int
    state: str
    first_mode: str
    first_shards: int
    database: int = 0

    def __str__(self):
        source = f"-from-{self.first_mode}" if self.first_mode != self.mode else ""
        database = f"-db{self.database}" if self.database else ""
        return f"{self.mode}-{self.shards}-{self.state}{source}{database}"

    def expected(self, feature):
        outcome = FEATURES[feature].outcome(self.mode)
        return outcome if outcome == REJECTED else tables.STATE_OUTCOMES.get((feature, self.state), outcome)


def all_scenarios():
    """Every combination that exists. The state `altered` comes once for each source mode."""
    for mode, shards, state in product(MODES, (1, 2), STATES):
        if mode in tables.UNSHARDED and (shards > 1 or state == "resharded"):
            continue
        if mode == "byzantine" and state not in tables.BYZANTINE_STATES:
            continue
        sources = [each for each in MODES if each not in (mode, "byzantine")]
        for source in sources if state == "altered" else [mode]:
            yield Scenario(
                mode, shards, state, source, {"resharded": 3 - shards, "altered": 1}.get(state, shards)
            )


def database_scenarios():
    """The combinations again, in a numbered database. A Byzantine keyspace cannot be one."""
    return [each._replace(database=1) for each in all_scenarios() if each.mode != "byzantine"]


def pairs(scenario, feature):
    """The pairs of values that one cell covers."""
    values = [("mode", scenario.mode), ("shards", scenario.shards), ("state", scenario.state)]
    values.append(("feature", feature))
    return {(first, second) for index, first in enumerate(values) for second in values[index + 1 :]}


def pairwise():
    """Scenarios with their features, chosen greedily so that every pair of values is covered."""
    plan, covered = {}, set()
    for (row, mode), (column, state) in product(enumerate(MODES), enumerate(STATES)):
        if candidates := [each for each in all_scenarios() if (each.mode, each.state) == (mode, state)]:
            plan[candidates[(row + column) % len(candidates)]] = []
    for feature, least_new in product(FEATURES, (3, 2, 1)):
        for scenario, features in plan.items():
            new = {pair for pair in pairs(scenario, feature) - covered if pair[1] == ("feature", feature)}
            if len(new) >= least_new:
                features.append(feature)
                covered |= new
    for features in plan.values():
        if not features:
            features.append("strings")
    return plan


def run(scenario, features):
    """The outcome of each feature in a scenario. The outcome of a failure is its traceback."""
    deployment = Deployment(scenario.first_mode, scenario.first_shards, scenario.database)
    transition = STATES[scenario.state](deployment, scenario)
    running = {name: FEATURES[name].probe(deployment) for name in features}
    outcomes = {}

    def advance(name):
        try:
            next(running[name])
        except StopIteration:
            outcomes.setdefault(name, WORKS)
        except UnsupportedError:
            outcomes[name] = REJECTED
        except IneffectiveError:
            outcomes[name] = REPORTED
        except AssertionError:
            outcomes[name] = traceback.format_exc(limit=-2)

    # A feature that either mode rejects has no data to carry over, so all of its probe runs afterwards.
    modes = {scenario.first_mode, scenario.mode}
    early = [name for name in features if modes.isdisjoint(FEATURES[name].rejected)]
    next(transition)
    for name in early:
        advance(name)
    next(transition, None)
    for name in features:
        if name not in early:
            advance(name)
        advance(name)
    return outcomes
