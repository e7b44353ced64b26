"""Whatever fails after the map has executed a write, etcd's Go client does not send it again."""

import pytest
from tests.support.etcd_calls import Failure
from tests.unit.etcd.wire.go_client import End, is_resent

from comity.etcd import access, errors
from comity.etcd.lanes import Outcome
from comity.etcd.link import Link

pytestmark = pytest.mark.no_processes

ALL = {"key": b"k", "range_end": b"l"}
WRITES = {
    "Put": {"key": b"new"},
    "DeleteRange": {**ALL, "prev_kv": True},
    "Txn": {"success": [{"request_put": {"key": b"new"}}, {"request_range": ALL}]},
    "Compact": {"revision": 1},
    "LeaseGrant": {"TTL": 600},
    "LeaseRevoke": {"ID": 1},
}
"""The replies to the deletion and the transaction have further pages."""


@pytest.mark.parametrize("fault", ["the user is deleted", "the cluster is lost", "the reply is lost"])
def test_write_that_has_run_ends_with_no_status_that_makes_the_client_resend(site, monkeypatch, fault):
    execute, armed, written = Link._execute, [], []

    async def execute_and_fail(link, info, commands):
        if written and fault == "the cluster is lost":
            return Outcome([], errors.no_leader)
        outcome = await execute(link, info, commands)
        if armed and not info.idempotent and commands[0][0] != b"REV.TICK":
            written.append(commands[0][0])
            site.run("ACL DELUSER app")
            if fault == "the reply is lost":
                return Outcome([], errors.timed_out)
        return outcome

    monkeypatch.setattr(Link, "_execute", execute_and_fail)
    monkeypatch.setattr(access, "REMEMBER_S", 0.0)
    client = site.client()
    client.call("LeaseGrant", ID=1, TTL=600)
    for name, fields in WRITES.items():
        site.run("ACL SETUSER app on >secret ~etcd:map +@revmap")
        site.run("REV.MPUT etcd:map" + "".join(f" k{number} v" for number in range(1000)))
        site.run("REV.MPUT etcd:map k v kk v")
        token = client.call("Authenticate", name="app", password="secret").token
        armed.append(True)
        response = client.call(name, token=token, **fields)
        assert len(written) == 1
        if isinstance(response, Failure):
            assert fault != "the user is deleted"
            assert not is_resent(name, End("status", *response)), (name, response)
        armed.clear()
        written.clear()
