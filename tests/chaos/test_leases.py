"""A hundred threads compete for one lease while holders are paused past its expiry and leaders are killed.

A counter protected by the fencing token loses no update. A counter protected only by the lease does.
"""

import json
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest
from tests.chaos import contender

from comity.chaos.cluster import Cluster

PROCESSES, THREADS = 10, 10
LEASE_S = 0.5


@pytest.mark.soak
def test_fencing_token_prevents_lost_updates_by_paused_holders() -> None:
    rng = random.Random(5)
    with Cluster(3) as cluster:
        cluster.start()
        url = "redis://" + ",".join(endpoint.redis_address for endpoint in cluster.endpoints)
        command = [sys.executable, str(Path(contender.__file__)), url, str(THREADS), str(LEASE_S)]
        contenders = [
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            for _ in range(PROCESSES)
        ]
        until = time.monotonic() + 45
        turn = 0
        while time.monotonic() < until:
            turn += 1
            stopped = rng.sample(contenders, 3)
            for each in stopped:
                each.send_signal(signal.SIGSTOP)
            if turn % 5 == 0:
                leader = cluster.wait_leader()
                leader.kill()
                leader.start()
            time.sleep(2 * LEASE_S)
            for each in stopped:
                each.send_signal(signal.SIGCONT)
            time.sleep(0.3)
        done: Counter[str] = Counter()
        for each in contenders:
            out, _ = each.communicate("", timeout=60)
            done.update(json.loads(out))
        with cluster.node(1).client(10.0) as client:
            guarded = int(client.hget(contender.GUARDED, "value") or 0)
            plain = int(client.get(contender.PLAIN) or 0)
    print(f"{dict(done)}; the guarded number is {guarded}, the plain one {plain}")
    assert done[contender.GUARDED] > 100
    assert done[contender.GUARDED] <= guarded <= done[contender.GUARDED] + done["unknown"]
    assert plain < done[contender.PLAIN], "the unfenced counter should lose updates"
