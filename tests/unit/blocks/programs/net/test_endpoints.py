"""Half-open connections, and the writes, keep-alives and timeouts that end them."""

import asyncio
import errno

import pytest
import redis.asyncio

from comity.blocks import SimulatedCluster
from comity.blocks.programs.net.endpoints import IDLE_S, INTERVAL_S, KEEP_ALIVE, PROBES, USER_TIMEOUT_MS

QUICK_KEEP_ALIVE = {KEEP_ALIVE: 1, IDLE_S: 10, INTERVAL_S: 2, PROBES: 3}


def simulated(main):
    def test():
        cluster = SimulatedCluster(1, seed=1)
        cluster.run_async(main(cluster), timeout_s=2000)

    return test


async def connect(cluster, options=()):
    """Return an echo server's process, and a connection to it."""

    async def echo(reader, writer):
        while data := await reader.read(100):
            writer.write(data)

    async def serve():
        await (await asyncio.start_server(echo, "0.0.0.0", 80)).serve_forever()

    server = cluster.start(serve, name="server")
    await asyncio.sleep(0.01)
    reader, writer = await asyncio.open_connection("server", 80)
    for option, value in dict(options).items():
        writer.transport.endpoint.set_option(*option, value)
    return server, reader, writer


async def failure_of(cluster, reader):
    """Return the number of the error that ends a read, and after how many seconds."""
    start_s = cluster.now_s
    with pytest.raises(OSError, match="Connection") as caught:
        await reader.read()
    return caught.value.errno, round(cluster.now_s - start_s)


@simulated
async def test_power_loss_is_silent_until_a_write_reaches_the_restarted_machine(cluster):
    server, reader, writer = await connect(cluster)
    server.cut_power()
    assert await server is None
    server.restart()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(reader.read(), 30)
    writer.write(b"ping")
    assert await failure_of(cluster, reader) == (errno.ECONNRESET, 0)


@simulated
async def test_machine_without_power_answers_neither_a_write_nor_a_new_connection(cluster):
    server, reader, writer = await connect(cluster)
    server.cut_power()
    writer.write(b"ping")
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.open_connection("server", 80), 5)
    asyncio.get_running_loop().call_later(3, server.restart)
    assert await failure_of(cluster, reader) == (errno.ECONNRESET, 3)
    reader, writer = await asyncio.open_connection("server", 80)
    writer.write(b"new\n")
    assert await reader.readline() == b"new\n"


@simulated
async def test_power_loss_drops_the_bytes_that_waited_for_a_cut_link(cluster):
    server, reader, writer = await connect(cluster)
    writer.write(b"a")
    server.pause(1)
    await asyncio.sleep(0.5)
    server.cut_off(2)
    await asyncio.sleep(1)
    server.cut_power()
    server.restart()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(reader.read(1), 5)


@simulated
async def test_keep_alive_times_out_while_the_machine_is_off(cluster):
    server, reader, _writer = await connect(cluster, QUICK_KEEP_ALIVE)
    server.cut_power()
    assert await failure_of(cluster, reader) == (errno.ETIMEDOUT, 16)


@simulated
async def test_keep_alive_is_reset_by_the_restarted_machine(cluster):
    server, reader, _writer = await connect(cluster, QUICK_KEEP_ALIVE)
    server.cut_power()
    asyncio.get_running_loop().call_later(11, server.restart)
    assert await failure_of(cluster, reader) == (errno.ECONNRESET, 12)


@simulated
async def test_keep_alive_outlasts_a_pause_and_a_short_cut_but_no_long_one(cluster):
    server, reader, writer = await connect(cluster, QUICK_KEEP_ALIVE)
    server.cut_off(13)
    server.pause(40)
    await asyncio.sleep(41)
    writer.write(b"a")
    assert await reader.read(1) == b"a"
    server.cut_off(17)
    assert await failure_of(cluster, reader) == (errno.ETIMEDOUT, 16)


@simulated
async def test_keep_alive_rests_while_bytes_are_unacknowledged(cluster):
    server, reader, writer = await connect(cluster, QUICK_KEEP_ALIVE)
    server.cut_off(30)
    writer.write(b"a")
    assert await reader.read(1) == b"a"
    server.cut_power()
    assert await failure_of(cluster, reader) == (errno.ETIMEDOUT, 16)


@simulated
async def test_unacknowledged_bytes_time_out_after_a_quarter_of_an_hour(cluster):
    cluster.crash(1)  # An idle node only costs time.
    server, reader, writer = await connect(cluster)
    server.cut_power()
    writer.write(b"a")
    assert await failure_of(cluster, reader) == (errno.ETIMEDOUT, 925)


@simulated
async def test_bytes_that_timed_out_never_arrive_and_leave_the_peer_half_open(cluster):
    ends = asyncio.Queue()
    await asyncio.start_server(lambda *each: ends.put_nowait(each), "0.0.0.0", 80)

    async def send():
        reader, writer = await asyncio.open_connection("main", 80)
        writer.transport.endpoint.set_option(*USER_TIMEOUT_MS, 3000)
        client.cut_off(5)
        writer.write(b"late")
        return await failure_of(cluster, reader)

    client = cluster.start(send)
    assert await client == (errno.ETIMEDOUT, 3)
    reader, writer = await ends.get()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(reader.read(1), 10)
    writer.write(b"ping")
    assert await failure_of(cluster, reader) == (errno.ECONNRESET, 0)


@simulated
async def test_node_pops_an_element_for_a_client_that_lost_power_but_not_for_a_killed_one(cluster):
    async def pop(key):
        await redis.asyncio.Redis.from_url(cluster.url()).blpop(key)

    killed, dark = cluster.start(pop, "killed"), cluster.start(pop, "dark")
    await asyncio.sleep(1)
    killed.kill()
    dark.cut_power()
    await asyncio.sleep(1)
    for key in ("killed", "dark"):
        cluster.execute(1, "RPUSH", key, "job")
    await asyncio.sleep(1)
    assert [cluster.execute(1, "LLEN", key) for key in ("killed", "dark")] == [1, 0]


@pytest.mark.parametrize(("kind", "is_told"), [("power-loss", False), ("node-crash", True)])
def test_subscriber_is_told_of_a_crash_but_not_of_a_power_loss(kind, is_told):
    async def main():
        reader, writer = await asyncio.open_connection("node1", 6379)
        writer.write(b"SUBSCRIBE news\r\n")
        await cluster.inject_faults(2, kinds=[kind])
        await asyncio.sleep(2)
        await reader.read(1000)
        return reader.at_eof()

    cluster = SimulatedCluster(1, seed=1)
    assert cluster.run_async(main()) == is_told


@simulated
async def test_power_loss_strikes_processes_too(cluster):
    server, _, _ = await connect(cluster)
    await cluster.inject_faults(10, kinds=["power-loss"])
    assert "cut the power of server" in str(cluster.faults())
    await asyncio.sleep(0.01)
    assert server.is_running
    await asyncio.open_connection("server", 80)


@simulated
async def test_keep_alive_of_redis_py_ends_a_half_open_connection(cluster):
    options = {IDLE_S[1]: 10}
    client = redis.asyncio.Redis.from_url(
        cluster.url(), socket_timeout=None, socket_keepalive=True, socket_keepalive_options=options
    )
    connection = await client.connection_pool.get_connection()
    await cluster.inject_faults(2, kinds=["power-loss"])
    with pytest.raises(redis.ConnectionError, match="reset"):
        await connection.read_response()
    assert 10 < cluster.now_s < 15


@pytest.mark.parametrize("nodes", [1, 3])
def test_node_answers_a_client_that_has_half_closed(nodes):
    async def ask(commands):
        reader, writer = await asyncio.open_connection("node1", 6379)
        writer.write(commands)
        writer.write_eof()
        return await reader.read()

    async def main():
        for count in range(1, 21):
            assert await ask(b"PING\r\n") == b"+PONG\r\n"
            assert await ask(b"INCR n\r\nPING\r\n") == b":%d\r\n+PONG\r\n" % count
            assert await ask(b"") == b""
            assert await ask(b"BLPOP jobs 0\r\n") in (b"", b"*-1\r\n")

    SimulatedCluster(nodes, seed=1).run_async(main())
