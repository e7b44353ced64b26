"""Generated requests get the same replies, errors and events from a front as from the etcd on the PATH."""

import random
from collections import Counter
from contextlib import closing

import pytest
from tests.support.etcd_calls import Failure, Grpc, Json, real_etcd
from tests.support.etcd_front import front_on

from comity.testing import Store

NAMES = [b"a", b"a\0", b"a/1", b"a/2", b"a/3", b"a0", b"b", b"PREV", b"TO", b"\0", b"\xff"]
"""At most 12, up to which etcd's sort keeps the order of ties. Some are words of the map's commands."""
VALUES = [b"", b"x", b"y", b"END", b"\0\xff"]
LEASES = [1, 2, 1 << 62, -3]
MARKER = b"marker"


class Requests:
    """Draws requests, of which a few are invalid."""

    def __init__(self, seed):
        self.rng, self.revision = random.Random(seed), 1

    def sometimes(self, share, **fields):
        return fields if self.rng.random() < share else {}

    def name(self):
        return self.rng.choice(NAMES) if self.rng.random() < 0.995 else b""

    def span(self, share=0.6):
        return {
            "key": self.name(),
            **self.sometimes(share, range_end=self.rng.choice([*NAMES, *[b"\0"] * 4])),
        }

    def near_revision(self):
        return self.revision - self.rng.choice([-2, -1, 0, 0, 1, 1, 2, 3, 5, 8, 20, 60])

    def range(self):
        rng, fields = self.rng, self.span(0.8)
        fields |= self.sometimes(0.4, limit=rng.randrange(-1, 5))
        fields |= self.sometimes(0.2, revision=max(0, self.near_revision()))
        fields |= self.sometimes(0.4, sort_order=rng.randrange(3), sort_target=rng.randrange(5))
        for flag in ("keys_only", "count_only", "serializable"):
            fields |= self.sometimes(0.15, **{flag: True})
        for bound in ("min_mod", "max_mod", "min_create", "max_create"):
            fields |= self.sometimes(0.1, **{f"{bound}_revision": self.near_revision()})
        return fields

    def put(self):
        fields = {"key": self.name(), "value": self.rng.choice(VALUES)}
        fields |= self.sometimes(0.15, lease=self.rng.choice(LEASES)) | self.sometimes(0.3, prev_kv=True)
        return fields | self.sometimes(0.06, ignore_value=True) | self.sometimes(0.08, ignore_lease=True)

    def delete_range(self):
        return self.span(0.25) | self.sometimes(0.5, prev_kv=True)

    def comparison(self):
        rng = self.rng
        operands = [
            {"version": rng.randrange(3)},
            {"create_revision": rng.choice([0, self.near_revision()])},
            {"mod_revision": self.near_revision()},
            {"value": rng.choice(VALUES)},
            {"lease": rng.choice([0, *LEASES])},
        ]
        target = rng.randrange(5)
        operand = operands[target] if rng.random() < 0.95 else rng.choice(operands)
        return self.span(0.25) | {"target": target, "result": rng.randrange(4)} | operand

    def txn(self, depth=0):
        def operation():
            (kind,) = self.rng.choices(["range", "put", "delete_range", "txn"], [4, 4, 1.5, depth < 2])
            return {f"request_{kind}": self.txn(depth + 1) if kind == "txn" else getattr(self, kind)()}

        def some(draw, most):
            return [draw() for _ in range(self.rng.randint(0, most))]

        fields = {
            "compare": some(self.comparison, 2),
            "success": some(operation, 3),
            "failure": some(operation, 2),
        }
        # Nothing else is invalid in one that is too long: etcd would name the length, and comity the other.
        too_long = {"compare": [], "success": [], "failure": [{"request_range": {"key": b"a"}}] * 129}
        return too_long if self.rng.random() < 0.01 and not depth else fields

    def survivable_txn(self):
        """etcd crashes if a put keeps the value of a name that an open-ended deletion has removed."""
        while True:
            operations = list(operations_in(fields := self.txn()))
            ends = [
                each["request_delete_range"].get("range_end")
                for each in operations
                if "request_delete_range" in each
            ]
            if b"\0" not in ends or "ignore_" not in str(fields):
                return fields

    def draw(self):
        rng, lease = self.rng, {"ID": self.rng.choice(LEASES)}
        ttl = rng.choice([3600, 3600, 7200, 9_000_000_001])
        choices = [
            (25, "Range", self.range),
            (25, "Put", self.put),
            (4, "DeleteRange", self.delete_range),
            (30, "Txn", self.survivable_txn),
            (1.5, "Compact", lambda: {"revision": max(1, self.near_revision()), "physical": True}),
            (4, "LeaseGrant", lambda: lease | {"TTL": ttl}),
            (1.5, "LeaseRevoke", lambda: lease),
            (2, "LeaseKeepAlive", lambda: lease),
            (2, "LeaseTimeToLive", lambda: lease | {"keys": rng.random() < 0.7}),
            (1, "LeaseLeases", dict),
            (0.3, "Alarm", dict),
            (0.3, "Authenticate", lambda: {"name": "root", "password": "secret"}),
        ]
        ((_, method, fields),) = rng.choices(choices, [each[0] for each in choices])
        return method, fields()


def operations_in(txn):
    for each in (*txn["success"], *txn["failure"]):
        yield from operations_in(each["request_txn"]) if "request_txn" in each else [each]


def comparable(method, answer):
    """Leave out what differs between two etcd clusters too."""
    if isinstance(answer, Failure):
        return answer
    if method == "Alarm":  # etcd 3.4 sends no header.
        return answer.get("alarms", [])
    answer = dict(answer)
    body = answer.get("result", answer)
    body["header"] = {"revision": body["header"].get("revision"), "fields": sorted(body["header"])}
    if method == "LeaseTimeToLive" and int(body.get("TTL", 0)) > 0:
        body["TTL"] = int(body["grantedTTL"]) - 600 < int(body["TTL"]) <= int(body["grantedTTL"])
    for unordered in ("keys", "leases"):
        body.get(unordered, []).sort(key=str)
    return answer


def events_until(client, request, revision):
    """Return a watch's events up to a revision that has one, or how the watch was cancelled."""
    found = []
    with closing(client.follow("Watch", {"create_request": request})) as responses:
        for response in responses:
            if response.get("canceled"):
                return found, response.get("compact_revision")
            found += response.get("events", [])
            if found and int(found[-1]["kv"]["mod_revision"]) == revision:
                return found, None
    raise AssertionError("the watch has ended")


@pytest.mark.parametrize(
    ("seed", "steps"),
    [
        (0, 1000),
        *(pytest.param(seed, 5000, marks=pytest.mark.soak) for seed in range(1, 9)),
    ],
)
def test_generated_requests_get_etcds_answers(seed, steps, tmp_path):
    with (
        real_etcd(tmp_path / "etcd") as address,
        Store() as store,
        front_on(store.url) as front,
        Grpc(address) as theirs,
        Grpc(front.address) as ours,
    ):
        pairs, requests = [(theirs, ours), (Json(address), Json(front.address))], Requests(seed)
        outcomes, compacted = Counter(), 0

        def compare(method, fields):
            clients = requests.rng.choice(pairs)
            expected, found = (comparable(method, client.ask(method, fields)) for client in clients)
            if isinstance(expected, Failure):  # etcd 3.4 sends 412 where later releases send 400.
                expected = expected._replace(message=expected.message.replace("412 etcd", "400 etcd"))
            assert found == expected, (type(clients[0]).__name__, method, fields)
            outcomes[expected.message.rpartition(": ")[2] if isinstance(expected, Failure) else method] += 1
            if isinstance(expected, dict):
                requests.revision = int(
                    expected.get("result", expected)["header"]["revision"] or requests.revision
                )
            return expected

        def compare_events():
            compare("Put", {"key": MARKER})
            # etcd loses the deletions of the compacted revision itself in some releases.
            start = requests.rng.choice([compacted + 1] * 4 + [max(1, compacted - 1)])
            request = {"key": b"\0", "range_end": b"\0", "start_revision": start, "prev_kv": True}
            clients = requests.rng.choice(pairs)
            expected, found = (events_until(client, request, requests.revision) for client in clients)
            assert found == expected, request
            outcomes["events"] += len(expected[0])

        unleased = {"key": b"a", "lease": LEASES[0], "ignore_value": True}  # Of two errors, the same wins.
        compare("Put", unleased)
        for put in (unleased, unleased | {"ignore_value": False}):
            compare(
                "Txn", {"success": [{"request_range": {"key": b"a", "revision": 9}}, {"request_put": put}]}
            )
        put, delete = (
            {"request_put": {"key": b"a"}},
            {"request_delete_range": {"key": b"a", "range_end": b"\0"}},
        )
        for _ in range(2):  # The event of a deletion shows no version of its own revision.
            compare("Txn", {"success": [put, delete]})
            compare("Put", {"key": b"a", "value": b"x"})
        for _ in range(steps):
            method, fields = requests.draw()
            if method == "Compact":
                compare_events()
            if not isinstance(compare(method, fields), Failure) and method == "Compact":
                compacted = fields["revision"]
        compare_events()
    assert len(outcomes) >= 21, outcomes
    assert min(outcomes[each] for each in ("Range", "Put", "Txn", "events")) > steps / 12, outcomes
