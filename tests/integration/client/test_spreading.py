"""A machine that keeps to one node, through HAProxy and with `spread_by`, while that follower fails."""

import asyncio
import shutil
import threading
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import pytest
import redis
from benchmarks.haproxy import haproxy
from tests.integration.client.adapters import BlockingWrapper
from tests.support.bad_nodes import CUT_OFF, FAR_BEHIND, PATIENCE_S, call, cluster_with_bad_node
from tests.support.waiting import until

import comity
from comity.chaos.cluster import Cluster
from comity.chaos.ports import free_ports

pytestmark = pytest.mark.skipif(not shutil.which("haproxy"), reason="needs `apt-get install haproxy`")

LOGIN = {"username": "app", "password": "secret", "protocol": 2, "decode_responses": True}
USER = ("ACL", "SETUSER", "app", "on", ">secret", "~app:*", "&*", "+@all", "-@dangerous", "-@admin")
DOCUMENTS = 4
wait = partial(until, timeout_s=PATIENCE_S, retry_on=redis.RedisError)


@contextmanager
def running_loop():
    with closing(asyncio.new_event_loop()) as loop:
        (thread := threading.Thread(target=loop.run_forever, daemon=True)).start()
        try:
            yield loop
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


def in_order(cluster):
    return sorted(cluster.nodes, key=lambda node: node.endpoint.redis_port)


def spread_clients(stack, cluster, node, **login):
    """Return a client for threads and one for asyncio, on a machine whose node is `node`."""
    options = {"nodes": [each.endpoint.redis_address for each in cluster.nodes], **login}
    options["spread_by"] = in_order(cluster).index(node) + 1
    for_asyncio = BlockingWrapper(comity.AsyncClient(**options), stack.enter_context(running_loop()))
    stack.callback(for_asyncio.aclose)
    return [stack.enter_context(comity.Client(**options)), for_asyncio]


def client_of_haproxy(stack, cluster, node, directory):
    first, nodes = in_order(cluster).index(node), in_order(cluster) * 2
    addresses = [(each.endpoint.redis_address, each.endpoint.admin_address) for each in nodes[first:][:3]]
    (port,) = free_ports(1)
    stack.callback((process := haproxy(directory, port, addresses, cluster.login.ca, spread=True)).kill)
    process.start()
    client = stack.enter_context(redis.Redis("127.0.0.1", port, socket_timeout=PATIENCE_S, **LOGIN))
    wait("HAProxy listens", client.ping)
    return client


def address_of(client):
    return client.client_info()["laddr"]


def is_at(client, node):
    return address_of(client) == node.endpoint.redis_address


def one_pipeline(client, *commands):
    pipeline = client.pipeline(transaction=False)
    for command in commands:
        pipeline.execute_command(*command)
    return pipeline.execute()


class Application:
    """Uses several connections of one client for things that need one node."""

    def __init__(self, client, name):
        self.client, self.key, self.subscribers = client, f"app:{name}", []

    def subscribe(self):
        """Take a connection out of the pool for good, so that later commands need another one."""
        self.subscribers.append(subscriber := self.client.pubsub())
        subscriber.execute_command("CLIENT", "ID")
        number = subscriber.parse_response()
        subscriber.subscribe("__redis__:invalidate")
        wait("the subscription", lambda: subscriber.get_message(timeout=1))
        return number, subscriber

    def begin(self):
        """Open a cursor, subscribe to invalidations, and queue a job."""
        words = ("FT.AGGREGATE", "app:index", "*", "LOAD", 1, "n", "WITHCURSOR", "COUNT", 1)
        _, self.cursor = self.client.execute_command(*words)
        self.target, self.invalidations = self.subscribe()
        self.client.lpush(f"{self.key}:jobs", "job")

    def finish(self):
        """Complete those three on a new connection."""
        client = self.client
        self.subscribe()
        rows, _ = client.execute_command("FT.CURSOR", "READ", "app:index", self.cursor, "COUNT", DOCUMENTS)
        assert len(rows[1:]) == DOCUMENTS - 1
        one_pipeline(client, ("CLIENT", "TRACKING", "ON", "REDIRECT", self.target), ("GET", self.key))
        client.incr(self.key)
        # An election, which a busy machine can cause, invalidates all keys.
        message = wait("an invalidation", lambda: self.invalidations.get_message(timeout=1))
        assert message["data"] in ([self.key], None)
        assert client.blmove(f"{self.key}:jobs", f"{self.key}:taken", 1, "RIGHT", "LEFT") == "job"

    def close(self):
        for subscriber in self.subscribers:
            (subscriber.aclose if isinstance(subscriber, BlockingWrapper) else subscriber.close)()


def test_queues_cursors_and_redirect_work_after_the_follower_is_killed_and_when_it_returns(tmp_path):
    with Cluster(3, directory=tmp_path / "cluster", secure=True) as cluster, ExitStack() as stack:
        cluster.start(PATIENCE_S)
        leader = cluster.wait_leader(PATIENCE_S)
        follower = cluster.node(leader.number % 3 + 1)
        call(leader, *USER)
        call(leader, "FT.CREATE", "app:index", "PREFIX", 1, "app:doc:", "SCHEMA", "n", "NUMERIC")
        for number in range(DOCUMENTS):
            call(leader, "HSET", f"app:doc:{number}", "n", number)
        cluster.settle(PATIENCE_S)
        clients = spread_clients(stack, cluster, follower, ssl_ca_certs=cluster.login.ca, **LOGIN)
        clients.append(client_of_haproxy(stack, cluster, follower, tmp_path))
        applications = [stack.enter_context(closing(Application(each, n))) for n, each in enumerate(clients)]
        wait("the machine's own node", lambda: all(is_at(client, follower) for client in clients))
        for client in clients:
            client.lpush("app:earlier", "job")

        follower.kill()
        assert len({wait("another node", partial(address_of, client)) for client in clients}) == 1
        for each in applications:
            assert each.client.brpop("app:earlier", 1) == ("app:earlier", "job")
            each.begin()
            each.finish()
            each.begin()

        follower.start()
        cluster.settle(PATIENCE_S)
        for client in clients[:2]:
            nodes = client.caller.members.all_nodes()
            wait("the client sees the node", lambda nodes=nodes: not any(each.unavailable for each in nodes))
        for each in applications:
            each.finish()


@pytest.mark.soak
@pytest.mark.parametrize(("state", "secure"), [(CUT_OFF, False), (FAR_BEHIND, False), (FAR_BEHIND, True)])
def test_client_leaves_a_node_that_is_cut_off_or_far_behind(tmp_path, state, secure):
    def connect(cluster):
        login = {"ssl_ca_certs": cluster.login.ca, **LOGIN} if secure else {}
        clients.extend(spread_clients(stack, cluster, cluster.node(2), **login))

    def prepare(cluster):
        if secure:
            call(cluster.node(2), *USER)
        connect(cluster)
        wait("the clients' own node", lambda: all(is_at(client, cluster.node(2)) for client in clients))

    clients = []
    with ExitStack() as stack, cluster_with_bad_node(tmp_path, state, 2, prepare, secure=secure) as cluster:
        connect(cluster)
        for count, client in enumerate(clients, 1):
            assert client.incr("app:count") == count
            wait("the client leaves", lambda client=client: not is_at(client, cluster.node(2)))
