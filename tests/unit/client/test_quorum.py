"""The verifying client hides the work budget of a block from its caller."""

import asyncio

from tests.support.byzantine_cluster import CLIENT, ByzantineCluster

from comity.client.quorum import Quorum
from comity.store.execution import POSTPONED


def test_postponed_commands_are_sent_again_in_order() -> None:
    executed: list[bytes] = []

    async def execute_two(commands: list[list[bytes]], *_: object) -> list[bytes]:
        keys = [args[1] for args in commands[:2]]
        executed.extend(keys)
        return keys + [POSTPONED] * len(commands[2:])

    async def send(keys: list[bytes]) -> list[bytes]:
        quorum = Quorum(ByzantineCluster().versions[0], CLIENT, 30.0, None)
        vars(quorum)["_execute"] = execute_two
        sender = asyncio.create_task(quorum._send_batches())
        replies = await asyncio.gather(*[quorum.submit([b"INCR", key], 2) for key in keys])
        sender.cancel()
        return replies

    keys = [b"vault:%d" % number for number in range(5)]
    assert asyncio.run(send(keys)) == executed == keys
