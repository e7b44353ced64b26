"""Messages and large values, by the CPU time of a node and of Valkey."""

from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial

from benchmarks.cliffs.connection import flat, wait_for
from benchmarks.every_command.measuring import Client
from benchmarks.features.bench import Bench, server_us

TEXT = "x" * 100
SUBSCRIBERS, MESSAGES = 100, 50
ENTRIES = 3000
ADDITIONS, FILTER_BITS = 1000, 11_000_000


def _beside_valkey(
    bench: Bench,
    title: str,
    work: Callable[[Client], object],
    units: float,
    limit: float,
    *,
    settles: bool = True,
) -> None:
    def cost(client: Client) -> float:
        return server_us(client, work, settles=settles) / units

    bench.row(title, partial(cost, bench.node), partial(cost, bench.valkey), "Valkey", limit)


def _publish(client: Client) -> None:
    for _ in range(MESSAGES):
        assert client("PUBLISH", "news", TEXT) == SUBSCRIBERS


def _consume(client: Client) -> None:
    client.send([("XADD", "stream", "*", "a", TEXT)] * ENTRIES)
    while page := client("XREADGROUP", "GROUP", "g", "c", "COUNT", 100, "STREAMS", "stream", ">"):
        client("XACK", "stream", "g", *[entry[0] for entry in page[0][1]])


def _change_feed(bench: Bench) -> None:
    node, count = bench.node, 3 * ENTRIES
    wait_for(lambda: node("CONFIG", "SET", "comity-changes", "yes"), "the setting")
    first = wait_for(lambda: node("COMITY.CHANGES", "default", "$"), "the change feed")[0]
    node.send([("SET", f"key:{number}", TEXT) for number in range(count)])
    bench.valkey.send([("XADD", "feed", "*", "a", TEXT)] * count)

    def catch_up(client: Client) -> None:
        cursor, seen = first, 0
        while seen < count:
            cursor, events = client("COMITY.CHANGES", "default", cursor, "COUNT", 1000)
            seen += len(events)

    bench.row(
        "Change feed: catching up, per event",
        lambda: server_us(node, catch_up, settles=False) / count,
        lambda: server_us(bench.valkey, lambda each: each("XRANGE", "feed", "-", "+"), settles=False) / count,
        "Valkey's XRANGE",
        30,
    )


def messages(bench: Bench) -> None:
    """Pub/Sub, streams and the change feed."""
    with ExitStack() as subscribers:
        for client in [bench.node, bench.valkey] * SUBSCRIBERS:
            subscribers.enter_context(closing(client.server.connect()))("SUBSCRIBE", "news")
        title = f"PUBLISH to {SUBSCRIBERS}, per delivery"
        _beside_valkey(bench, title, _publish, SUBSCRIBERS * MESSAGES, 3, settles=False)
    for client in (bench.node, bench.valkey):
        client("XGROUP", "CREATE", "stream", "g", "$", "MKSTREAM")
    _beside_valkey(bench, "XADD, XREADGROUP and XACK, per entry", _consume, ENTRIES, 12)
    _change_feed(bench)


def _write_and_read(value: bytes, count: int, client: Client) -> None:
    for key in range(count):
        client("SET", key, value)
        assert client("GET", key) == value


def values(bench: Bench) -> None:
    """Large strings, and a large Bloom filter."""
    for size, count, limit in (100_000, 40, 15), (5_000_000, 2, 8):
        work = partial(_write_and_read, bench.random.randbytes(size), count)
        _beside_valkey(bench, f"SET and GET of {size // 1000:,} kB, per MB", work, size * count / 1e6, limit)
    bench.node("BF.RESERVE", "filter", 0.01, 1_000_000)
    bench.valkey("SETBIT", "filter", FILTER_BITS, 0)

    def add(client: Client) -> None:
        client.send([("BF.ADD", "filter", bench.random.randbytes(10).hex()) for _ in range(ADDITIONS)])

    def set_bits(client: Client) -> None:
        places = (bench.random.sample(range(FILTER_BITS), 8) for _ in range(ADDITIONS))
        client.send([("BITFIELD", "filter", *flat(("SET", "u1", at, 1) for at in each)) for each in places])

    bench.row(
        "BF.ADD to a filter for a million",
        lambda: server_us(bench.node, add) / ADDITIONS,
        lambda: server_us(bench.valkey, set_bits) / ADDITIONS,
        "BITFIELD, 8 bits",
        14,
    )
