"""Probes, replaces and stops the pods of a StatefulSet at the pace that its manifest sets.

The defaults are those of Kubernetes: a probe every 10 s, which counts after three failures in a row, and
30 s for a pod to stop.
"""

import random
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor

from tests.support.orchestrators import Pod
from tests.support.stateful_set import Deployment
from tests.support.waiting import until

TIMEOUT_S = 180


def stop(pod: Pod, template: dict) -> float:
    """Run the preStop hook and send SIGTERM, which must end the pod cleanly. Return the seconds since it."""
    deadline_s = time.monotonic() + template["spec"].get("terminationGracePeriodSeconds", 30)
    if hook := pod.spec.get("lifecycle", {}).get("preStop"):
        pod.exec(*hook["exec"]["command"])
    signalled_s = time.monotonic()
    pod.process.terminate()
    assert pod.process.wait(deadline_s - signalled_s) == 0
    pod.engine.disconnect(pod.sandbox)
    return time.monotonic() - signalled_s


class Probes:
    """The probes of one pod. A pod that kubelet would restart fails the test."""

    def __init__(self, pod: Pod, threads: ThreadPoolExecutor) -> None:
        self.pod = pod
        self.ready_since_s: float | None = None
        self._ending = threading.Event()
        self._started: Future = threads.submit(self._probe_startup)
        self._loops = [threads.submit(self._probe_readiness), threads.submit(self._probe_liveness)]

    def _results(self, name: str):
        """Yield whether the probe passes, and whether it has failed often enough to count."""
        probe, failures = self.pod.spec[name], 0
        while not self._ending.is_set():
            passes = self.pod.passes(name)
            failures = 0 if passes else failures + 1
            yield passes, failures >= probe.get("failureThreshold", 3)
            self._ending.wait(probe.get("periodSeconds", 10))

    def _probe_startup(self) -> None:
        for passes, has_failed in self._results("startupProbe"):
            assert not has_failed, f"{self.pod.name} did not start"
            if passes:
                return

    def _probe_readiness(self) -> None:
        self._started.result()
        for passes, has_failed in self._results("readinessProbe"):
            if passes:
                self.ready_since_s = self.ready_since_s or time.monotonic()
            elif has_failed:
                self.ready_since_s = None

    def _probe_liveness(self) -> None:
        self._started.result()
        for _, has_failed in self._results("livenessProbe"):
            assert not has_failed, f"{self.pod.name} is not alive"

    def has_been_ready_for(self, seconds: float) -> bool:
        assert self.pod.process.poll() is None, f"{self.pod.name} has exited"
        since_s = self.ready_since_s
        return since_s is not None and time.monotonic() - since_s >= seconds

    def end(self) -> None:
        self._ending.set()
        for loop in self._loops:
            loop.result()


class StatefulSet:
    """The controller, and a Service whose name resolves to another ready pod several times a second."""

    def __init__(self, deployment: Deployment) -> None:
        self.deployment, self.kubernetes = deployment, deployment.kubernetes
        self.spec = self.kubernetes.objects["StatefulSet", "comity"]["spec"]
        self._probes: dict[int, Probes] = {}
        self._threads = ThreadPoolExecutor(16)
        self._closing = threading.Event()

    def __enter__(self) -> StatefulSet:
        self._service = self._threads.submit(self._balance)
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.set()
        list(self._threads.map(Probes.end, self._probes.values()))
        self._service.result()

    def _balance(self) -> None:
        choices = random.Random(1)
        while not self._closing.wait(0.1):
            if ready := [each.pod for each in list(self._probes.values()) if each.ready_since_s]:
                self.kubernetes.engine.publish("comity", choices.choice(ready).sandbox.address)

    def _create(self, ordinal: int) -> None:
        pod = self.deployment.pods[ordinal] = self.kubernetes.create_pod("StatefulSet", "comity", ordinal)
        pod.publish_name()
        self._probes[ordinal] = Probes(pod, self._threads)

    def _delete(self, ordinal: int) -> float:
        self._probes.pop(ordinal).end()
        return stop(self.deployment.pods.pop(ordinal), self.spec["template"])

    def _wait_until_available(self, ordinal: int) -> None:
        probes, seconds = self._probes[ordinal], self.spec["minReadySeconds"]
        until(f"{probes.pod.name} is available", lambda: probes.has_been_ready_for(seconds), TIMEOUT_S)

    def start(self) -> None:
        for ordinal in range(self.spec["replicas"]):
            self._create(ordinal)
        for ordinal in self._probes:
            self._wait_until_available(ordinal)

    def restart(self) -> float:
        """Replace each pod as `kubectl rollout restart` does. Return the seconds of the slowest shutdown."""
        shutdowns_s = []
        for ordinal in sorted(self._probes, reverse=True):
            shutdowns_s.append(self._delete(ordinal))
            self._create(ordinal)
            self._wait_until_available(ordinal)
        return max(shutdowns_s)

    def delete(self) -> None:
        """Stop all pods at once."""
        list(self._threads.map(self._delete, list(self._probes)))
