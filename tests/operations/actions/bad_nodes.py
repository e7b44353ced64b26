"""Keeps one node of three in a bad state while other actions run, and then takes the step that is advised.

Each state is a context manager: it spoils the node on entry, and heals it on exit.
"""

import json
import re
import shutil
import signal
import time
from contextlib import ExitStack, contextmanager

from tests.operations.actions.copies import await_recovery_point
from tests.operations.actions.health import expect_verdict
from tests.operations.sites import PATIENCE_S, Node, Unavailable, patiently
from tests.operations.spells import Spell
from tests.support.bad_nodes import BALLAST, CUT_OFF, DEAD, FAR_BEHIND, HUNG, REFUSED
from tests.support.waiting import until

BALLAST_DATABASE = 7
SPELL_S = 5.0
"""How long other actions may begin beside the bad node."""


def _status(node: Node) -> dict:
    (reply,) = patiently(f"{node.name} answers", lambda: node.site.send_to(node, 0, [("COMITY.STATUS",)]))
    return json.loads(reply)


def _others(node: Node) -> list[Node]:
    return [each for each in node.site.founders if each is not node]


@contextmanager
def _dead(world, random, node: Node):
    node.service.stop()
    yield "node-away"
    node.start()


@contextmanager
def _hung(world, random, node: Node):
    node.service.process.signal(signal.SIGSTOP)
    yield "node-away"
    if random.random() < 0.5:
        node.service.process.signal(signal.SIGCONT)
    else:
        node.service.restart()


@contextmanager
def _cut_off(world, random, node: Node):
    node.site.proxy.partitioned_nodes |= {node.number, node.endpoint.node}
    yield "node-unlinked"
    node.site.proxy.partitioned_nodes.clear()


@contextmanager
def _refused(world, random, node: Node):
    site, copy, current = node.site, node.data.with_suffix(".copy"), node.data.with_suffix(".current")
    node.service.stop()
    shutil.copytree(node.data, copy)
    node.start()
    seconds = set()

    def has_announced_progress() -> bool:
        site.send_to(node, BALLAST_DATABASE, [("SET", "progress", len(seconds))])
        seconds.add(_status(node)["uptime_s"])
        return len(seconds) > 3

    until("the copy is old", has_announced_progress, PATIENCE_S, retry_on=Unavailable, pause_s=0.1)
    node.service.stop()
    node.data.rename(current)
    copy.rename(node.data)
    node.start()
    yield "node-lost-data"
    if random.random() < 0.5 and not any(each.is_rebuilt for each in _others(node)):
        shutil.rmtree(current)
        words = "rebuild", node.endpoint.node, "--data", node.data, "--url", site.url
        world.tool(random, *words, done="is healthy")
        node.number = _status(node)["node"]
        world.counts["nodes rebuilt"] += 1
    else:
        node.service.stop()
        shutil.rmtree(node.data)
        current.rename(node.data)
        node.start()


@contextmanager
def _far_behind(world, random, node: Node):
    site = node.site

    def logs() -> list[dict]:
        groups = [each for other in _others(node) for each in _status(other)["groups"].items()]
        return [group for name, group in groups if re.match(rf":db{BALLAST_DATABASE}\b", name)]

    def has_outrun_the_log() -> bool:
        for key, size in BALLAST.items():
            site.call("SET", key, random.randbytes(size), database=BALLAST_DATABASE)
        return all(each["base"] > last for each in logs())

    site.call("SET", "progress", 0, database=BALLAST_DATABASE)
    node.service.stop()
    site.call("SET", "progress", 1, database=BALLAST_DATABASE)
    last = max(each["last"] for each in logs())
    until("the others have dropped the entries", has_outrun_the_log, PATIENCE_S, pause_s=0.3)
    node.start()
    until("the snapshot begins", lambda: any(each.get("catching_up") for each in logs()), PATIENCE_S)
    yield ""
    until("the snapshot ends", lambda: not any(each.get("catching_up") for each in logs()), PATIENCE_S)
    site.call("DEL", *BALLAST, database=BALLAST_DATABASE)


STATES = {DEAD: _dead, HUNG: _hung, CUT_OFF: _cut_off, REFUSED: _refused, FAR_BEHIND: _far_behind}


def degrade(world, random):
    """The clients avoid the node, but tools, the backup and the follower have its address too."""
    site = world.primary
    if len(site.founders) == 1:
        return
    yield "members", "upgrade", "damage", *(f"keys of {each.name}" for each in site.founders)
    node = random.choice(site.founders)
    spell = Spell(node, next(world.states))
    with ExitStack() as stack:
        for area in world.areas:  # No transaction has an unknown outcome.
            stack.enter_context(area.lock)
        site.avoid(node)
    try:
        until(f"{node.name} is ready", lambda: _status(node)["ready"], PATIENCE_S, pause_s=0.2)
        with STATES[spell.state](world, random, node) as cause:
            _endure(world, spell, cause)
        until(f"{node.name} is healed", lambda: _status(node)["ready"], PATIENCE_S, pause_s=0.2)
    except Exception:
        world.stopped.set()  # The node stays bad.
        raise
    finally:
        spell.healed.set()
    site.avoided = None
    world.counts[f"spells with a node {spell.state}"] += 1
    random.choice(world.areas).verify(node)


def _endure(world, spell: Spell, cause: str) -> None:
    world.note(str(spell))
    world.spell, ends_s = spell, time.monotonic() + SPELL_S
    try:
        if cause:
            expect_verdict(world, (cause, f"node {spell.node.number}"))
        await_recovery_point(world)
        world.stopped.wait(ends_s - time.monotonic())
    finally:
        world.spell = None
    spell.await_witnesses()
    world.note(f"{spell.node.name} is being healed")
