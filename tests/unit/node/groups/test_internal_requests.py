"""An internal caller can match replies to commands by position, however its request is split."""

import pytest
from tests.support.memory_client import started

from comity.node.groups.internal_requests import new_session, submit, submit_and_gather
from comity.node.runtime.errors import HELD


@pytest.mark.parametrize(
    ("send", "expected"), [(submit, [[b":1\r\n"], [HELD]]), (submit_and_gather, [[b":1\r\n", HELD]])]
)
def test_rejection_of_a_later_batch_does_not_overtake_an_earlier_reply(send, expected):
    cluster = started()
    group, calls = cluster.hosts[1].router.default, []
    large = bytes(group.context.bounds.batch_bytes)
    send(group, [[b"INCR", b"n"], [b"SET", b"k", large]], calls.append, new_session(group.context))
    group.writes.clients.requeue(group.writes.queue.remove(lambda run: run.commands[0][0] == b"SET"))
    cluster.run(200)
    assert calls == expected
