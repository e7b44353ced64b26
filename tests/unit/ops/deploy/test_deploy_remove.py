"""The plans and refusals of `comity deploy remove`."""

from __future__ import annotations

import pytest
from tests.unit.ops.deploy import test_deploy_plans as fakes

from comity.ops.deploy.membership import plan_remove

pytestmark = pytest.mark.slow
world, per_host = fakes.world, fakes.per_host


@fakes.two_per_host
def test_all_nodes_of_a_host_leave_and_stop_only_after_their_replicas_have_moved(world):
    plan = world.plan(plan_remove, 5)
    assert [each.text.split()[0] for each in plan.steps[:5]] == ["remove", "wait", "stop", "stop", "revoke"]
    assert "nodes 5, 6" in plan.losses[0]
    assert "two hosts" in plan.warnings[0]


def test_node_of_a_lost_host_can_leave_but_not_one_that_the_majority_needs(world):
    world.hosts[3] = None
    world.down.add(3)
    assert "needs node 2" in world.refusal(plan_remove, 2)
    assert "there is no node 9" in world.refusal(plan_remove, 9)
    assert "stays off" in world.plan(plan_remove, 3).warnings[0]
    world.members["voters"].remove(3)
    steps = world.steps(plan_remove, 3)
    assert "from the members" not in steps
    assert "revoke the certificate of node 3" in steps
