"""The result of a stage, and the goals that it must meet."""

from dataclasses import dataclass, field

from benchmarks.large.clients import Experience
from benchmarks.sizing.report import MIB, Memory

GB = 10**9
MAX_WAIT_S, MAX_RESTART_CPU_S = 1.0, 10.0


@dataclass
class Result:
    """What happened in one stage. `cpu_seconds` covers all processes, including the benchmark's own."""

    stage: str
    seconds: float = 0.0
    cpu_seconds: float = 0.0
    node_cpu_seconds: float = 0.0
    """The part of the CPU time that the first node took."""
    clients: Experience = field(default_factory=Experience)
    elections: int = 0
    """By how much the first node's terms rose. A restart raises them without saying anything about load."""
    memory: dict[str, Memory] = field(default_factory=dict)
    peak_disk_bytes: int = 0
    remark: str = ""
    error: str = ""
    """Why the stage did not finish, or how its data is wrong."""

    def missed_goals(self) -> list[str]:
        """Describe each goal that the stage missed."""
        missed = [self.error] if self.error else []
        missed += [
            f"{name} used {each.peak_bytes // MIB} MiB of {each.budget_bytes // MIB}"
            for name, each in self.memory.items()
            if each.peak_bytes > each.budget_bytes
        ]
        if self.stage == "restart":
            if self.node_cpu_seconds >= MAX_RESTART_CPU_S:
                missed.append(f"the node took {self.node_cpu_seconds:.1f} s of CPU time")
            return missed
        missed += [f"clients got {count} x {text}" for text, count in self.clients.errors.items()]
        if self.clients.longest_wait_s > MAX_WAIT_S:
            missed.append(f"a client waited {self.clients.longest_wait_s:.2f} s")
        if self.elections:
            missed.append(f"the terms rose by {self.elections}")
        return missed

    def describe(self) -> str:
        """Return the figures, the remark and the missed goals as lines of text."""
        clients, elections = self.clients, "not counted" if self.stage == "restart" else self.elections
        peaks = ", ".join(f"{name} {each.peak_bytes // MIB} MiB" for name, each in self.memory.items())
        lines = [
            f"{self.stage}: {self.seconds:.1f} s, CPU {self.cpu_seconds:.1f} s "
            f"(node 1: {self.node_cpu_seconds:.1f} s)",
            f"{clients.requests:,} requests, {clients.errors.total()} errors, "
            f"longest wait {clients.longest_wait_s:.2f} s, elections: {elections}",
            f"peaks: {peaks}, disk {self.peak_disk_bytes / GB:.2f} GB",
            self.remark,
            *(f"MISSED: {goal}" for goal in self.missed_goals()),
        ]
        return "\n    ".join(filter(None, lines))
