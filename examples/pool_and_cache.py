"""A hundred tasks share four connections; then a thousand reads are answered from this process's memory.

Usage: python examples/pool_and_cache.py redis://127.0.0.1:7001
"""

import asyncio
import sys

import comity


async def share(url: str) -> None:
    async with comity.AsyncClient.from_url(url, max_connections=4) as client:
        await client.delete("example-visits")
        counts = await asyncio.gather(*(client.incr("example-visits") for _ in range(100)))
        print(f"100 tasks counted to {max(counts)} over {client.gauges['open']} connections")


def remember(url: str) -> None:
    with comity.Client.from_url(url, level="session", near_cache=100) as client:
        for _ in range(1000):
            client.get("example-visits")
        print(f"{client.near.hits} of 1000 reads were served by the near cache")
        client.incr("example-visits")
        print(f"after one more INCR, GET returns {int(client.get('example-visits'))}")


if __name__ == "__main__":
    url = sys.argv[1] if sys.argv[1:] else "redis://127.0.0.1:7001"
    asyncio.run(share(url))
    remember(url)
