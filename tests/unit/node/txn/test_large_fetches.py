"""A fetch that can never succeed is not repeated, and fails no command that would succeed alone."""

import pytest
from tests.support.memory_client import Client, started
from tests.unit.node.txn.forms import multi, prepare, script

from comity.node.groups.proxy import GroupProxy
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.errors import OVERLOADED
from comity.node.txn.execute import fetched
from comity.node.txn.route import pipelines
from comity.store.commands.excerpts import FETCH, decode_fetch

pytestmark = pytest.mark.slow

KEYS, VALUE = [f"far:{number}" for number in range(8)], b"x" * 6000
ENGINE = "REPLICATION engine URL simulated://far"
SMALL_REPLIES = NodeLimits(request_bytes=20_000, connection_output_bytes=20_000)
SMALL_BUFFERS = NodeLimits(waiting_bytes=20_000)
LAYOUTS = {
    "proxy": ("REPLICAS 1 NODES 2", SMALL_REPLIES),
    "fetcher": ("REPLICAS 1 NODES 2", SMALL_BUFFERS),
    "backend": (f"{ENGINE} REPLICAS 1 NODES 1", SMALL_BUFFERS),
    "proxied-backend": (f"{ENGINE} REPLICAS 1 NODES 2", SMALL_REPLIES),
}
"""By the part that has no room for all of `KEYS`, the options of their keyspace and the nodes' limits."""


def client_with_values(options, bounds):
    """Return a client of a node that has restarted, and so has none of the values in a cache."""
    cluster = started(2, bounds=bounds)
    setup = "CONFIG SET comity-balance no", f"KEYSPACE CREATE far {options}"
    prepare(Client(cluster, 2), *setup, *[["SET", key, VALUE] for key in KEYS])
    cluster.kill(1)
    cluster.start(1)
    cluster.run(3000)
    return Client(cluster)


def assert_pipeline_succeeds(client):
    assert client(script("STRLEN far:none")) == [0]  # Now the node expects small replies.
    commands = [each for key in KEYS for each in multi(script(f"STRLEN {key}", f"DEL {key}"))]
    assert client.pipeline(*commands, within_ms=1000)[2::3] == [[[len(VALUE), 1]]] * len(KEYS)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_transaction_with_too_much_to_fetch_gets_a_final_error_at_once(layout):
    client = client_with_values(*LAYOUTS[layout])
    deletions = script(*[f"GETDEL {key}" for key in KEYS], then="results = 1")
    replies = client.pipeline(*multi(deletions), within_ms=200)
    assert [str(reply)[:4] for reply in replies[2:]] == ["ERR "]
    assert client(["EXISTS", *KEYS]) == len(KEYS)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_pipeline_with_too_much_to_fetch_runs_one_by_one(layout):
    assert_pipeline_succeeds(client_with_values(*LAYOUTS[layout]))


def test_pipeline_whose_fetches_keep_failing_runs_one_by_one(monkeypatch):
    client, refused = client_with_values("REPLICAS 1 NODES 2", NodeLimits()), []
    deliver = GroupProxy._deliver

    def refuse_several_keys(proxy, inflight, replies, is_partial):
        if inflight.commands[0][0] == FETCH and len(decode_fetch(inflight.commands[0])) > 1:
            refused.append(inflight)
            replies = [OVERLOADED]
        deliver(proxy, inflight, replies, is_partial)

    monkeypatch.setattr(GroupProxy, "_deliver", refuse_several_keys)
    assert_pipeline_succeeds(client)
    assert refused


@pytest.mark.parametrize(("knows_sizes", "large_reads"), [(True, 0), (False, 1)])
def test_pipeline_does_not_spend_its_time_on_values_that_it_cannot_use(monkeypatch, knows_sizes, large_reads):
    """A backend sends all values of a fetch before the node sees that they exceed a pipeline's limit."""
    for module in (fetched, pipelines):
        monkeypatch.setattr(module, "MAX_PIPELINE_FETCH_BYTES", 2 * len(VALUE) + 1000)
    monkeypatch.setattr("comity.node.groups.external.executor.LARGE_VALUE_BYTES", 100)
    client, values_per_read = client_with_values(f"{ENGINE} REPLICAS 1 NODES 1", NodeLimits()), []
    if knows_sizes:
        assert [client(f"STRLEN {key}") for key in KEYS] == [len(VALUE)] * len(KEYS)
        client.cluster.hosts[1].router.by_name[b"far"].executor.cache.clear()
    backend, read = client.cluster.foreign, client.cluster.foreign.snapshot

    def count_values(*given):
        rows = read(*given)
        values_per_read.append(sum(VALUE in row.value for row in rows))
        return rows

    monkeypatch.setattr(backend, "snapshot", count_values)
    assert_pipeline_succeeds(client)
    assert max(values_per_read) > 0
    assert sum(count > 2 for count in values_per_read) == large_reads
