"""`comity deploy configure` and `restart`: restart the nodes, with other settings or with the same."""

import tomllib
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from comity.ops.deploy import startup
from comity.ops.deploy.deployment import Deployment, Node
from comity.ops.deploy.plan import Plan, refuse
from comity.ops.deploy.rolling import Change, Rollout, restart_service, state_if_any
from comity.ops.deploy.settings_edits import edited
from comity.ops.errors import CommandError
from comity.ops.hosts.nodes import GENERATED_SETTINGS, machine_label
from comity.placement.machines import MACHINE_LABEL

BEFORE_SUFFIX = ".before"
"""Ends the name of a file with a node's earlier settings. It is emptied once the new ones have worked."""
FIXED_SETTINGS = frozenset(
    {*GENERATED_SETTINGS, "engine", "backend", "joining", "join_token", "invitation"} - {"encryption_key"}
)
"""The settings that say which member a node is, where it is, and where its data is."""


def plan_configure(deployment: Deployment, changes: Mapping[str, Any], node: int | None = None) -> Plan:
    """Plan to change settings on one node or on all. A value of None removes its setting."""
    if fixed := sorted(FIXED_SETTINGS.intersection(changes)):
        refuse(
            f"the setting {fixed[0]} identifies a node or its data; to change the nodes, run comity deploy "
            "add, replace or remove",
            2,
        )
    plan = Plan(f"{'every node' if node is None else f'node {node}'} has these settings")
    rollout = _survey(deployment, plan, node)
    wanted = {}
    for each in rollout.nodes:
        text = deployment.facts(each).node.settings
        try:
            new = edited(text, _with_machine_label(changes, each))
        except tomllib.TOMLDecodeError as error:
            refuse(f"{each.service.settings} on {each.address} is not valid TOML: {error}; correct it there")
        if new != text or each in rollout.down or _earlier_settings(each, text):
            wanted[each] = new
    if not wanted:
        plan.result += " in its file already; to apply edits by hand, run comity deploy restart"
    _add_steps(plan, rollout, wanted, " with the new settings")
    return plan


def plan_restart(deployment: Deployment, node: int | None = None) -> Plan:
    """Plan to restart one node or all, with the settings that are on their hosts."""
    plan = Plan(f"{'every node' if node is None else f'node {node}'} has restarted")
    rollout = _survey(deployment, plan, node)
    _add_steps(plan, rollout, {each: deployment.facts(each).node.settings for each in rollout.nodes}, "")
    return plan


def _survey(deployment: Deployment, plan: Plan, node: int | None) -> Rollout:
    rollout = Rollout.of(deployment, plan, state_if_any(deployment), node)
    rollout.require_no_rebuild()
    if node is not None and rollout.excused and not rollout.down:
        deployment.cluster.require_majority_without([each.id for each in rollout.nodes])
    return rollout


def _with_machine_label(changes: Mapping[str, Any], node: Node) -> Mapping[str, Any]:
    """Without that label, two replicas of a shard could end up on one host."""
    if "labels" not in changes or not node.instance.is_shared:
        return changes
    labels = [each for each in (changes["labels"] or "").split(",") if each]
    if all(each.partition("=")[0].strip() != MACHINE_LABEL for each in labels):
        labels.append(machine_label(node.address))
    return {**changes, "labels": ",".join(labels)}


def _add_steps(plan: Plan, rollout: Rollout, wanted: Mapping[Node, str], suffix: str) -> None:
    deployment = rollout.deployment
    for node, text in wanted.items():
        if error := startup.settings_error(node, text):
            refuse(f"{node} would not start: {error}", 2)

    def prepare(node: Node) -> None:
        path = node.service.settings
        if (text := node.host.read(path)) != deployment.facts(node).node.settings:
            refuse(f"{path} on {node.address} has changed since it was checked")
        if text != wanted[node]:
            node.host.write(path + BEFORE_SUFFIX, (_earlier_settings(node, text) or text).encode())
            node.host.write(path, wanted[node].encode())

    rollout.add_restarts(plan, wanted, Change(suffix, prepare, _forget, partial(_revert, rollout)))
    plan.add("test the cluster", rollout.verify)


def _earlier_settings(node: Node, text: str) -> str:
    """Return the settings from before an unfinished change to `text`, or ""."""
    with suppress(tomllib.TOMLDecodeError):
        if earlier := node.host.read(node.service.settings + BEFORE_SUFFIX):
            present = tomllib.loads(text)  # Another task may have changed the members since.
            return edited(earlier, {name: present.get(name) for name in sorted(FIXED_SETTINGS)})
    return ""


def _forget(node: Node) -> None:
    if node.host.read(path := node.service.settings + BEFORE_SUFFIX):
        node.host.write(path, b"")


def _revert(rollout: Rollout, node: Node) -> str:
    """Restart a node with its earlier settings, and say how that went."""
    path = node.service.settings
    try:
        if not (earlier := _earlier_settings(node, node.host.read(path))):
            return ""
        if reason := startup.settings_error(node, earlier):
            return f"it keeps them, because it would not start with the old ones: {reason}"
        node.host.write(path, earlier.encode())
        restart_service(node)
        _forget(node)
        if node not in rollout.down:
            rollout.verify()
    except CommandError as error:
        return f"the return to its old settings has failed too: {error}"
    return "it has its old settings again; any nodes of earlier steps keep the new ones"
