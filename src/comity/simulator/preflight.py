"""Check that a protocol can be started at all, before a campaign runs its seeds.

A protocol that cannot start fails every seed in the same way. That is not a consistency violation, and
shrinking it finds nothing. The check boots a cluster without faults or message loss and creates the keyspace.
A failure that needs a fault or a lost message passes this check, and the campaign reports it as a violation.
"""

import traceback
from typing import Any

from msgspec.structs import replace

from comity.protocols.plugins import describe_error
from comity.replica import Core, KeyedCore, KeyedProtocol, Protocol
from comity.simulator.errors import ViolationFound
from comity.simulator.plugins import include
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.event_loop import STEP_LIMIT
from comity.simulator.runtime.step_limit import step_limit
from comity.simulator.settings import Case
from comity.simulator.sim_profiles import trial_of
from comity.simulator.simulation import create_keyspace


class _BuildError(Exception):
    """The protocol's `build` did not return a usable core. The message gives the cause."""


def startup_failure(case: Case) -> str | None:
    """Return why the protocol of a case cannot be started, or None if it starts or needs no check."""
    include(case.source)
    trial = trial_of(case.protocol)
    if not trial.prefix or trial.chartered or case.rounds or case.crowd:
        return None  # Only built-in protocols serve these keyspaces, and the case itself sets them up.
    settings = replace(case.settings, loss=0.0, duplicate=0.0, reorder=0.0, earlier=())
    cluster = Cluster(replace(case, settings=settings, faults=(), delays=(), mutant="", liars=(), lies=()))
    cluster.protocols[trial.replication] = _with_checked_build(cluster.protocols[trial.replication])
    try:
        with step_limit(cluster.world, case):
            for process in cluster.processes.values():
                process.boot()
            create_keyspace(cluster)
    except _BuildError as error:
        return str(error)
    except ViolationFound as found:
        if found.kind in ("liveness", STEP_LIMIT):
            return found.detail
        cause = found.__cause__
        if cause and any(frame.name == "start" for frame in traceback.extract_tb(cause.__traceback__)):
            return describe_error(cause)
        return None  # A safety violation is a finding of the campaign, however early it occurs.
    except (Exception, SystemExit) as error:  # noqa: BLE001 - the protocol may raise anything
        return describe_error(error)
    return None


def _with_checked_build(protocol: Protocol | KeyedProtocol) -> Protocol | KeyedProtocol:
    """Return the protocol with a `build` that raises `_BuildError` unless it makes a complete core."""
    contract = Core if isinstance(protocol, Protocol) else KeyedCore

    def build(*arguments: Any) -> Any:
        try:
            core = protocol.build(*arguments)
        except Exception as error:
            raise _BuildError(f"its core could not be built: {describe_error(error)}") from error
        if missing := sorted(contract.__abstractmethods__.difference(dir(core))):
            raise _BuildError(
                f"build returned a {type(core).__name__}, which lacks these methods of "
                f"{contract.__name__}: {', '.join(missing)}"
            )
        return core

    return replace(protocol, build=build)
