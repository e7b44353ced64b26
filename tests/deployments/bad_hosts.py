"""The states of one bad host: how it gets into each, and which advice gets it out again."""

import re
import shutil
import time

from tests.deployments.machines import NODE
from tests.deployments.network import LARGE_FRAME_BYTES
from tests.deployments.truth import call

from comity.ops.hosts.layout import NODE_SERVICE

HELPFUL_STEPS = {
    "off": r"switch it on.*comity deploy replace {node} ",
    "empty": r"comity deploy rebuild {node}",
    "reinstalled": r"comity deploy rebuild {node} --package",
    "refused": r"comity deploy rebuild {node}",
    "hung": r"comity deploy restart --on {node}",
    "cut off": r"check its network",
    "behind": r"wait until it has caught up",
}
STATES = OFF, EMPTY, REINSTALLED, REFUSED, HUNG, CUT_OFF, BEHIND = tuple(HELPFUL_STEPS)
BARE_REPETITION = "to continue, repeat the command"


class BadHost:
    """One host of a `Life`, from the moment at which it goes bad."""

    def __init__(self, life, address, state):
        self.life, self.address, self.state, self.machine = life, address, state, life.machines[address]
        self.node = self.machine.processes[NODE].id
        self.others = [each for each in life.truth.hosts if each != address]
        getattr(self, f"_become_{state.replace(' ', '_')}")()
        time.sleep(12)

    def _become_off(self):
        self.machine.power_off()
        self.life.site.switched_off.add(self.address)

    def _become_empty(self):
        self.life._lose_data([self.machine], wipes=False)

    def _become_reinstalled(self):
        self.machine.wipe()

    def _become_refused(self):
        machine, data = self.machine, self.machine.path(NODE_SERVICE.data)
        machine.stop(NODE)
        copy = shutil.copytree(data, self.life.root / f"old-copy-{next(self.life.numbers)}")
        for _ in range(2):
            machine.start(NODE)
            time.sleep(3)
            call(self.others, "SET", "after-the-copy", "value")
            time.sleep(3)
            machine.stop(NODE)
        shutil.rmtree(data)
        copy.rename(data)
        machine.start(NODE)

    def _become_hung(self):
        self.machine.processes[NODE].is_hung = True

    def _become_cut_off(self):
        self.life.network.cut_off.add(self.address)

    def _become_behind(self):
        self.machine.stop(NODE)
        time.sleep(3)
        call(self.others, "SET", "large", self.life.random.randbytes(2 * LARGE_FRAME_BYTES).hex())
        self.life.network.slow.add(self.address)
        self.machine.start(NODE)

    def check_advice(self, done):
        """Check that a task has named the host and a step that helps, and no bare repetition."""
        text, step = done.stdout + done.stderr, HELPFUL_STEPS[self.state].format(node=self.node)
        # A restore begins with the first host, and cannot tell at which end a link is cut.
        is_founder = self.state == CUT_OFF and "--again" in done.args and self.node == 1
        pattern = rf"node \d+ on {re.escape(self.others[0] if is_founder else self.address)}\b(.|\n  )*{step}"
        assert re.search(pattern, done.stderr or done.stdout), f"no advice: {done.args}: {text}"
        assert BARE_REPETITION not in text, f"useless advice: {done.args}: {text}"

    def follow_advice(self):
        life = self.life
        for hosts in (life.site.switched_off, life.network.cut_off, life.network.slow):
            hosts.discard(self.address)
        if self.state == OFF:
            self.machine.boot()
        elif self.state == HUNG:
            life.task("restart", "--on", self.node)
        elif self.state in (EMPTY, REINSTALLED, REFUSED):
            if self.state != REINSTALLED and self.address in life.truth.ids:
                life._retire(self.machine)
            life.truth.ids.pop(self.address, None)
            life.task("rebuild", self.node, *(("--package", life.wheel) if self.state == REINSTALLED else ()))
        time.sleep(6)
