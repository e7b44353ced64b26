"""Registration of external protocols with the simulator.

Plans and cases carry the protocol's source, so each worker process and each replay loads it independently.
"""

from typing import NamedTuple

import msgspec

from comity.protocols.plugins import UnusableProtocol, blamed, read
from comity.replica import LINEARIZABLE, KeyedProtocol, Protocol
from comity.replica.sim_profiles import DiagramStyle, SimProfile
from comity.simulator import mutants, sim_profiles
from comity.simulator.mutants import Mutant
from comity.simulator.mutants.mutation import replacements_of
from comity.simulator.workload_table import workloads


class Included(NamedTuple):
    """The names of the simulation profiles and mutants that an external protocol declares."""

    trials: tuple[str, ...] = ()
    """Profile names. The first is the protocol's default profile."""
    mutants: tuple[str, ...] = ()


def include(source: str) -> Included:
    """Register the profiles and mutants of an external protocol with `trial_of` and `mutant_named`.

    An empty `source` registers nothing. If two sources use the same names, the later wins. Raises
    `UnusableProtocol`.
    """
    if not source:
        return Included()
    outside = read(source)
    name = outside.protocol.name
    # Validate the diagram styles now, not after a long run.
    outside.declared("DRAWN", DiagramStyle, "sim_profiles")
    declared = outside.declared("TRIALS", SimProfile, "sim_profiles")
    bugs = outside.declared("MUTANTS", Mutant, "mutants")
    with blamed(source):
        filled = (
            sim_profiles.with_defaults(outside.protocol, each)
            for each in (_default_trial(outside.protocol), *declared)
        )
        tried = {trial.name: msgspec.structs.replace(trial, source=source) for trial in filled}
        if taken := tried.keys() & {*sim_profiles.TRIALS, *sim_profiles.VARIANTS}:
            raise UnusableProtocol(
                f"the simulation profile name {min(taken)!r} is already in use; choose another name"
            )
        names = [bug.name for bug in (*mutants.all_mutants(), *bugs)]
        for bug in bugs:
            if names.count(bug.name) > 1:
                raise UnusableProtocol(f"two mutants are named {bug.name!r}; choose another name")
            if bug.trial and bug.trial not in tried:
                raise UnusableProtocol(f"the trial of {bug.name} must be one of {', '.join(tried)}")
            if bug.workload and bug.workload not in workloads():
                raise UnusableProtocol(
                    f"remove the workload of {bug.name}: only comity's self-tests have any"
                )
            for owner, attribute, _ in replacements_of(bug):
                if not hasattr(owner, attribute):
                    raise UnusableProtocol(f"{bug.name} replaces {attribute}, which {owner.__name__} lacks")
    sim_profiles.INCLUDED.update(tried)
    mutants.INCLUDED.update({bug.name: msgspec.structs.replace(bug, protocol=name) for bug in bugs})
    return Included(tuple(tried), tuple(bug.name for bug in bugs))


def _default_trial(protocol: Protocol | KeyedProtocol) -> SimProfile:
    """Return the profile named after the protocol, which applies unless the protocol declares its own.

    Linearizable registers need only a majority of current replicas, so their replicas need not converge.
    """
    linearizable = sim_profiles.with_defaults(protocol, SimProfile()).level == LINEARIZABLE
    return SimProfile(converges=not (isinstance(protocol, KeyedProtocol) and linearizable))
