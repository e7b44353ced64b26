"""A class to replicate, and the check of the calls that were made on it.

As a program, this is one process of a cluster of embedded nodes. It makes calls until it is killed, and
appends their events to a file: python -m tests.support.replicated_objects DIRECTORY NODE PEER...
"""

import itertools
import json
import os
import random
import sys
import threading
import time
from collections import Counter

import comity
from comity.blocks import CopyStoppedError, ReplicatedObject, read_only
from comity.checkers import Recording

KEYS = "ab"


class Registers:
    """Registers, and a list of the writes, which shows any that was lost or repeated."""

    def __init__(self):
        self.values = {}
        self.writes = []

    def write(self, key, value):
        self.values[key] = value
        self.writes.append(value)
        return value

    @read_only
    def read(self, key):
        return self.values.get(key)


def random_call(rng, unique):
    """Return the method and the arguments of a read, or of a write of the value `unique`."""
    key = rng.choice(KEYS)
    return (Registers.read, (key,)) if rng.random() < 0.5 else (Registers.write, (key, unique))


def outcome_of(future):
    """Return the type and the value of the event that completes a call."""
    try:
        return "ok", future.result()
    except comity.NotDoneError, CopyStoppedError:
        return "fail", None
    except comity.UnknownOutcomeError:
        return "info", None


def check(events, writes):
    """Assert that the calls are linearizable, and that the final list of `writes` agrees with their outcomes.

    An event is (client, "invoke", [method, arguments]) or (client, outcome, result), in the order of time.
    """
    recording, pending, outcomes = Recording(), {}, {}
    recorder = recording.recorder
    for client, kind, value in events:
        process = recorder.process_of(client)
        if kind == "invoke":
            name, (key, *written) = value
            recorder.invoke(process, name, key, *written)
            pending[client] = written
        else:
            getattr(recorder, kind)(process, *[value] * (kind == "ok"))
        outcomes |= dict.fromkeys(pending[client], kind)
    counts = Counter(writes)
    assert max(counts.values()) == 1, "a call was executed twice"
    assert not [each for each, kind in outcomes.items() if kind == "ok" and each not in counts], (
        "a call is lost"
    )
    assert not [each for each in counts if outcomes[each] == "fail"], "a failed call was executed"
    recording.assert_holds("register", "linearizable")


def _call_for_ever(copy, client, descriptor):
    def record(kind, value):
        os.write(descriptor, json.dumps([client, kind, value]).encode() + b"\n")

    rng = random.Random(client)
    for number in itertools.count():
        method, arguments = random_call(rng, f"{client}/{number}")
        record("invoke", [method.__name__, arguments])
        record(*outcome_of(copy.submit(method, *arguments)))
        time.sleep(0.005)


def main(directory, node, *peers):
    store = comity.open(f"{directory}/node-{node}", node=int(node), peers=peers)
    copy = ReplicatedObject(Registers, store)
    # All processes append to one file, so its order is that of real time.
    descriptor = os.open(f"{directory}/events", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    for thread in range(2):
        arguments = (copy, f"{node}/{os.getpid()}/{thread}", descriptor)
        threading.Thread(target=_call_for_ever, args=arguments, daemon=True).start()
    sys.stdin.readline()
    print(json.dumps(copy.proxy.writes), flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main(*sys.argv[1:])
