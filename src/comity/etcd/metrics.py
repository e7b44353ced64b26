"""The front's `/metrics`. As on a node's admin port, it needs a user who may run `INFO`, and names no key."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from comity.etcd.access import Access
from comity.etcd.health import TEXT, TIMEOUT_S
from comity.etcd.link import Link
from comity.etcd.renumbering import RenewableWatches
from comity.etcd.wire.calls import Caller, CallError, Code, Page, Service
from comity.node.runtime.metrics import Histogram
from comity.observe.metrics import cumulative_buckets, process_metrics

MAX_SCRAPERS = 100
GAUGES = {
    "ready": "1 if the front can read its map. The next four metrics are absent otherwise.",
    "revision": "The current revision.",
    "keys": "Keys in the store.",
    "size_bytes": "Size of the store, with its history.",
    "leases": "Leases in the store.",
    "watch_streams": "Watch streams of this front.",
    "watchers": "Watchers of this front.",
    "slow_watchers": "Watchers that are catching up, or whose client does not read.",
}


@dataclass(eq=False)
class Readings:
    """The values of one scrape."""

    ended: Mapping[tuple[str, Code], int]
    latency: Mapping[str, Histogram]
    gauges: Mapping[str, int]

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics of the front."""
        text = "Calls and streams that have ended, by gRPC status. Any other than `OK` is an error."
        calls = CounterMetricFamily("comity_etcd_calls", text, labels=["method", "code"])
        for (method, code), count in sorted(self.ended.items()):
            calls.add_metric([method, code.name], count)
        yield calls
        text = "Latency of calls other than streams."
        latency = HistogramMetricFamily("comity_etcd_call_duration_seconds", text, labels=["method"])
        for method, histogram in sorted(self.latency.items()):
            latency.add_metric([method], *cumulative_buckets(histogram))
        yield latency
        for name, text in GAUGES.items():
            yield GaugeMetricFamily(f"comity_etcd_{name}", text, value=self.gauges.get(name))


class _Process:
    def collect(self) -> Iterable[Metric]:
        return process_metrics()


class Metrics:
    """Counts a service's calls, and answers scrapes."""

    def __init__(self, service: Service, link: Link, access: Access, watches: RenewableWatches) -> None:
        self._link, self._access, self._watches = link, access, watches
        # `rate` misses the events that create a series, so the one for an outage starts at 0.
        methods = (*service.unary, *service.streaming)
        self._ended = Counter({(name, code): 0 for name in methods for code in (Code.OK, Code.UNAVAILABLE)})
        self._streams = frozenset(service.streaming)
        self._latency: defaultdict[str, Histogram] = defaultdict(Histogram)
        self._scrapers: dict[bytes, None] = {}
        """Digests of the callers whose last check succeeded. They may scrape while no node can check them."""

    def count_call(self, method: str, code: Code, seconds: float) -> None:
        """Record the end of a call."""
        self._ended[method, code] += 1
        if method not in self._streams:
            self._latency[method].observe(int(seconds * 1e9))

    async def page(self, query: Mapping[str, list[str]], caller: Caller) -> Page:
        """Answer a scrape."""
        if refusal := await self._refusal(caller):
            return refusal
        registry = CollectorRegistry(auto_describe=False)
        registry.register(Readings(self._ended, self._latency, await self._gauges()))
        registry.register(_Process())
        return Page(generate_latest(registry), 200, "text/plain; version=0.0.4; charset=utf-8")

    async def _refusal(self, caller: Caller) -> Page | None:
        digest = blake2b(repr(caller).encode()).digest()
        try:
            await asyncio.wait_for(self._access.require_monitor(caller), TIMEOUT_S)
        except (CallError, TimeoutError) as error:
            code = error.code if isinstance(error, CallError) else Code.UNAVAILABLE
            if code not in (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED):
                unchecked = Page(b"no node can check the login; try again\n", 503, TEXT)
                return None if digest in self._scrapers else unchecked
            self._scrapers.pop(digest, None)
            if code == Code.PERMISSION_DENIED:
                return Page(b"permission denied: this request requires INFO\n", 403, TEXT)
            return Page(b"Authentication required (Basic or Bearer).\n", 401, TEXT)
        self._scrapers[digest] = None
        if len(self._scrapers) > MAX_SCRAPERS:
            del self._scrapers[next(iter(self._scrapers))]
        return None

    async def _gauges(self) -> dict[str, int]:
        gauges = {"ready": 0}
        with suppress(CallError, TimeoutError):
            reply = await asyncio.wait_for(self._link.read(b"REV.INFO", self._link.key), TIMEOUT_S)
            revision, _, leases, _, _, keys, size_bytes, *_ = reply
            gauges.update(ready=1, revision=revision, keys=keys, size_bytes=size_bytes, leases=leases)
        sessions = self._watches.sessions
        return gauges | {
            "watch_streams": len(sessions),
            "watchers": sum(len(each.watchers) for each in sessions),
            "slow_watchers": sum(len(each.behind) for each in sessions),
        }
