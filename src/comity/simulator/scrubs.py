"""Runs scrubs during a simulation with `Settings.scrub_ms`, and checks that they end without an alarm."""

from comity.simulator.errors import ViolationFound
from comity.simulator.runtime.cluster import Cluster
from comity.units import MILLISECOND_NS

POLL_NS = 100 * MILLISECOND_NS


def schedule_scrubs(cluster: Cluster, from_ms: int, to_ms: int) -> None:
    """Have the nodes take turns to request the scrubs in a span of the case's time, which begins now."""
    processes, case = list(cluster.processes.values()), cluster.case
    if not case.settings.scrub_ms:
        return
    for turn, at_ms in enumerate(range(0, case.duration_ms, case.settings.scrub_ms)):
        if from_ms <= at_ms < to_ms:
            process, delay_ns = processes[turn % len(processes)], (at_ms - from_ms) * MILLISECOND_NS
            cluster.world.after(delay_ns, process.send_command, "COMITY.SCRUB", "START")


def check_final_scrub(cluster: Cluster) -> None:
    """Scrub a cluster that has recovered. Raise `ViolationFound` unless every group gets a new verdict that
    its running replicas agree, and intact disks pass.
    """
    world = cluster.world
    deadline_ns = world.now_ns + cluster.case.recovery_ms * MILLISECOND_NS
    hosts = {process: process.host for process in cluster.processes.values() if process.host is not None}
    applied = {
        (host, log.number): log.machine.applied
        for host in hosts.values()
        for log in host.router.log_replicas()
    }
    running = {process.number for process in hosts}
    next_request_ns = 0
    while True:
        waiting = []
        # A removed replica may not know it, so use the leader's membership.
        members = {
            log.number: log.core.members.everyone()
            for host in hosts.values()
            for log in host.router.log_replicas()
            if log.is_leader
        }
        for process, host in hosts.items():
            status = host.scrubber.status()
            if status.damage and not process.disk.damaged:
                raise ViolationFound("scrub", f"an intact disk failed: {status.damage[0]}", process.number)
            if status.is_verifying or not status.verified_ms:
                waiting.append(f"the files of node {process.number}")
            waiting += [
                shard.name
                for shard in status.shards
                if process.number in members.get(shard.group, running)
                if shard.verdict is None
                or shard.verdict.index <= applied.get((host, shard.group), 0)
                or running.intersection(shard.verdict.missing)
            ]
        if not waiting:
            return
        if world.now_ns > deadline_ns:
            raise ViolationFound("liveness", f"the scrub has not finished {waiting[0]}")
        if world.now_ns >= next_request_ns:
            next_request_ns = world.now_ns + 40 * POLL_NS
            for process in hosts:
                process.send_command("COMITY.SCRUB", "START")
        world.run_until(world.now_ns + POLL_NS)
