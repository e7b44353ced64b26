"""When a process with `restart=True` starts again, and when its errors are no longer blamed on faults.

Each life imports its modules anew, and they last until the run ends. So a process that cannot start during
a long outage is restarted ever more slowly, and at once when the outage ends.
"""

from collections.abc import Callable

from comity.simulator.runtime.cluster import Cluster
from comity.units import SECOND_NS

DELAYS_S = (1, 1, 1, 2, 4, 8, 16, 32)
"""The waits after exits in a row. The last one repeats."""
STABLE_NS = 10 * SECOND_NS
"""A life that lasts this long ends the row."""
GRACE_NS = 60 * SECOND_NS
"""How long after the last fault a process may keep crashing, as it does while a dead holder's lock lasts."""
CRASHES_OF_LOOP = 5


class Calm:
    """Knows when a fault was last seen. `disturbs_process` returns whether one is in effect at a process."""

    def __init__(self, cluster: Cluster, disturbs_process: Callable[[], bool]) -> None:
        self.world, self._cluster, self._disturbs_process = cluster.world, cluster, disturbs_process
        self.since_ns = self.world.now_ns

    def disturb(self, duration_ns: int = 0) -> None:
        """Note a fault, or the end of one."""
        self.since_ns = max(self.since_ns, self.world.now_ns + duration_ns)

    def observe(self) -> bool:
        """Note a fault that is still in effect, and return whether there is none."""
        is_disturbed = (
            self.world.now_ns < self.since_ns
            or any(node.host is None or node.paused for node in self._cluster.processes.values())
            or any(link.cuts for link in self._cluster.network.links.values())
            or self._disturbs_process()
        )
        if is_disturbed:
            self.disturb()
        return not is_disturbed


class Supervisor:
    """Counts the exits of one process."""

    def __init__(self, calm: Calm) -> None:
        self._calm, self._world = calm, calm.world
        self._began_ns = self._quick_exits = 0
        self._has_crashed = False
        self._crashes_ns: list[int] = []
        """The times of the crashes since the last fault."""

    def note_start(self) -> None:
        """Note that a life begins."""
        self._began_ns, self._has_crashed = self._world.now_ns, False

    def excuse(self, error: BaseException) -> bool:
        """Count a crash, and return whether a fault may explain it. If not, the error gets a note."""
        self._calm.observe()
        now_ns, since_ns = self._world.now_ns, self._calm.since_ns
        self._has_crashed = True
        self._crashes_ns = [each for each in (*self._crashes_ns, now_ns) if each > since_ns]
        if len(self._crashes_ns) < CRASHES_OF_LOOP or now_ns - since_ns < GRACE_NS:
            return True
        error.add_note(
            f"a crash loop: the process has failed {len(self._crashes_ns)} times "
            f"in the {(now_ns - since_ns) / SECOND_NS:.0f} s since the last fault ended"
        )
        return False

    def schedule(self, restart: Callable[[], None]) -> int:
        """Arrange the restart after an exit, and return the most seconds until then."""
        is_calm = self._calm.observe()
        if self._world.now_ns - self._began_ns >= STABLE_NS or (is_calm and not self._has_crashed):
            self._quick_exits = 0
        delay_s = DELAYS_S[min(self._quick_exits, len(DELAYS_S) - 1)]
        self._quick_exits += 1
        self._world.after(SECOND_NS, self._count_down, restart, delay_s - 1, is_calm)
        return delay_s

    def _count_down(self, restart: Callable[[], None], left_s: int, was_calm: bool) -> None:
        is_calm = self._calm.observe()
        if is_calm and not was_calm:
            self._quick_exits = left_s = 0
        if left_s:
            self._world.after(SECOND_NS, self._count_down, restart, left_s - 1, is_calm)
        else:
            restart()
