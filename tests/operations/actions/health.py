"""Compares the verdict of `comity status` with what the operator knows."""

import shutil

from tests.operations.history import Finding
from tests.operations.sites import PATIENCE_S
from tests.support.waiting import until

from comity.node.runtime.alert_rules import RULES
from comity.node.status.problems import WARNING
from comity.node.status.verdict import judge
from comity.ops.node_status import NoNodeReachableError, query_members, query_reports

OF_THE_MACHINE = {"disk-full-soon", "disk-stalled", *(rule.name for rule in RULES if rule.needs_leader)}
"""Problems that a busy or full test machine may really have."""
CONSEQUENCES = {"keyspace-unserved", "keyspace-unavailable", "node-not-ready", "alerts-stopped", "backup-old"}
"""Problems that a missing node may cause."""


def _version_warnings(world) -> set[str]:
    kinds = {node.is_old for node in world.primary.nodes}
    if len(kinds) > 1:
        return {"versions-differ"}
    return set() if world.is_upgraded or True in kinds else {"upgrade-unfinalized"}


def expect_verdict(world, *causes: tuple[str, str]) -> None:
    """Wait until the verdict has these problems, by name and subject, and no others."""
    site = world.primary
    ignored = OF_THE_MACHINE | (CONSEQUENCES if causes else set())

    def check() -> bool:
        try:
            seen = query_members(site.url)
        except NoNodeReachableError as error:
            raise Finding(str(error)) from None
        verdict = judge(query_reports(seen))
        problems = [each for each in verdict.problems if each.name not in ignored]
        if advice := [each.remedy for each in problems if "comity recover" in each.remedy]:
            world.report(f"a majority has its disks, but the advice is: {advice}")
        found = {
            "members": {each.node for each in seen},
            "problems": {(each.name, each.subject) for each in problems if each.level != WARNING},
        }
        truth = {"members": {node.number for node in site.nodes}, "problems": set(causes)}
        if not causes:
            found["versions"] = {each.name for each in problems if each.topic == "versions"}
            found["has backup"] = verdict.areas["backup"].startswith("the newest recovery point is")
            truth |= {"versions": _version_warnings(world), "has backup": True}
        if found != truth:
            raise Finding(f"the verdict has {found} instead of {truth}: {verdict}")
        return True

    try:
        until("the verdict is true", check, PATIENCE_S, retry_on=Finding, pause_s=0.5)
    except AssertionError as error:
        raise error.__cause__ from None
    world.counts["verdicts compared"] += 1


def check_verdict(world, random):
    """Other actions may restart a node meanwhile, but they change neither members nor versions."""
    yield ("members", "upgrade", "damage")
    expect_verdict(world)


def check_last_verdicts(world) -> None:
    """Compare at rest, and then with a node that is down, has lost its disk, or is left alone."""
    expect_verdict(world)
    if len(world.primary.founders) == 1:
        return
    # On an empty directory, a rebuilt node would take its former ID.
    victim, other = world.random.sample([each for each in world.primary.founders if not each.is_rebuilt], 2)
    victim.service.stop()
    expect_verdict(world, ("node-away", f"node {victim.number}"))
    shutil.rmtree(victim.data)
    victim.start()
    lost = "node-lost-data", f"node {victim.number}"
    expect_verdict(world, lost)
    other.service.stop()
    expect_verdict(world, lost, ("node-away", f"node {other.number}"), ("quorum-lost", "cluster"))
