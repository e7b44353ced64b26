"""Makes one kind of step fail, among those that the backup repeats."""

from collections import Counter

from comity.node.runtime.messages import backup as requests
from comity.replica import SeededRng
from comity.simulator.runtime.cluster import Cluster

NODE_STEPS: dict[type, str] = {
    requests.GetCatalogue: "poll",
    requests.JoinBarrier: "barrier",
    requests.PauseWrites: "barrier",
    requests.ResumeWrites: "barrier",
    requests.Fetch: "fetch",
    requests.FetchMore: "fetch",
    requests.ReadSnapshot: "snapshot start",
    requests.ContinueSnapshot: "snapshot chunk",
    requests.Changed: "changed keys",
    requests.ScanKeys: "key scan",
    requests.Read: "key read",
    requests.PointStored: "notice",
}
BUCKET_STEPS = ("segment upload", "bundle upload", "download", "index read", "listing", "deletion")
STEPS = (*dict.fromkeys(NODE_STEPS.values()), *BUCKET_STEPS, "bundle read-back", "test restore")
"""`Fault.amount` is an index into this, so new steps go last."""


class StepFailures:
    """An armed step fails the next few times that it is taken."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._stream = cluster, SeededRng(cluster.case.seed, "backup steps")
        self.armed: Counter[str] = Counter()
        self.struck: Counter[str] = Counter()

    def arm(self, step: str) -> None:
        self.armed[step] += self._stream.pick((1, 1, 2, 4))

    def strike(self, step: str, *ways: str) -> str:
        """Return one of the `ways` if this attempt must fail, or else ""."""
        if not self.armed[step]:
            return ""
        self.armed[step] -= 1
        self.struck[step] += 1
        way = self._stream.pick(ways)
        self._cluster.record_event(0, f"backup's {step}: {way}")
        return way
