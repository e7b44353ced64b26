"""etcd's clients through an import from a real etcd, an undo, a restore and a promotion."""

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest
import redis
from tests.support.cli_output import output_of, run_in_process
from tests.support.waiting import until

from comity.chaos.cluster import Cluster
from comity.chaos.ports import free_ports
from comity.chaos.targets import etcd as targets

grpc, rpc = pytest.importorskip("grpc"), pytest.importorskip("aetcd.rpc")

from tests.support.etcd_front import front_on  # noqa: E402

from comity.etcd import import_source, importing  # noqa: E402

pytestmark = pytest.mark.stable_leader
TTL_S = 600


class Api:
    def __init__(self, channel):
        self.kv, self.leases, self.channel = rpc.KVStub(channel), rpc.LeaseStub(channel), channel

    def put(self, key, value=b"v", lease=0):
        return self.kv.Put(rpc.PutRequest(key=key, value=value, lease=lease), timeout=30).header.revision

    def contents(self):
        rows = self.kv.Range(rpc.RangeRequest(key=b"\0", range_end=b"\0"), timeout=30).kvs
        ids = sorted(each.ID for each in self.leases.LeaseLeases(rpc.LeaseLeasesRequest()).leases)
        times = [self.leases.LeaseTimeToLive(rpc.LeaseTimeToLiveRequest(ID=each, keys=True)) for each in ids]
        return list(rows), [(each.ID, each.grantedTTL, sorted(each.keys)) for each in times]

    def fill(self):
        for lease in (7, 8):
            self.leases.LeaseGrant(rpc.LeaseGrantRequest(ID=lease, TTL=TTL_S + lease))
        for number in (0, *range(30)):
            self.put(b"k%d" % number, b"%d" % number, 7 * (number % 2))
        return self.put(b"\0\xff", b"")

    def watch(self, revision):
        start = rpc.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=revision)
        stream = rpc.WatchStub(self.channel).Watch(iter([rpc.WatchRequest(create_request=start)]), timeout=60)
        assert next(stream).created
        return stream

    def assert_continues(self, seen, stream=None):
        assert next(stream or self.watch(seen + 1)).compact_revision > seen
        assert self.put(b"next") > seen + 1


@contextmanager
def api_at(address):
    options = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]
    with grpc.insecure_channel(address, options) as channel:
        yield Api(channel)


@contextmanager
def api_on(url, **options):
    with front_on(url, **options) as front, api_at(front.address) as api:
        yield api


@contextmanager
def one_node():
    with Cluster(1) as cluster:
        cluster.start()
        yield cluster, f"redis://{cluster.node(1).endpoint.redis_address}"


@pytest.fixture(scope="module")
def url():
    with one_node() as (_, found):
        yield found


@pytest.fixture
def etcd():
    if missing := targets.Etcd.missing_dependency():
        pytest.skip(missing)
    with targets.Etcd(1) as etcd:
        etcd.nodes[0].running or etcd.start()
        etcd.wait_ready()
        with api_at(etcd.url.removeprefix("etcd://")) as etcd.api:
            yield etcd


def test_import_copies_keys_versions_and_leases_and_guards_the_destination(etcd, url):
    etcd.api.fill()
    for number in range(5):  # After small values, they exceed one reply.
        seen = etcd.api.put(b"large%d" % number, bytes(1_400_000))
    words = "import", etcd.url, "--url", url, "--keyspace", "first"
    assert "would import 36 keys and 2 leases" in output_of(*words, "--dry-run")
    assert "first" not in output_of("keyspace", "list", "--url", url)
    report = json.loads(output_of(*words, "--json"))
    assert (report["keys"], report["leases"], report["revision"], report["changing"]) == (36, 2, seen, False)
    with api_on(url, keyspace="first") as api:
        assert api.contents() == etcd.api.contents()
        assert "imported 36 keys" in output_of(*words)
        api.assert_continues(seen)
        assert "holds other data" in output_of(*words, code=2)
        etcd.api.put(b"next", b"other")
        own = api.contents()
        for more in ([], ["--dry-run"]):
            assert "holds other data" in output_of(*words, *more, code=2)
        assert api.contents() == own

        etcd.api.kv.DeleteRange(rpc.DeleteRangeRequest(key=b"l", range_end=b"m"))
        stream = api.watch((seen := api.put(b"own")) + 1)
        output_of(*words, "--overwrite")
        assert api.contents() == etcd.api.contents()
        api.assert_continues(seen, stream)


def test_import_of_a_changing_source_is_of_one_revision_or_changes_nothing(etcd, url, monkeypatch):
    etcd.api.fill()
    pin = import_source.EtcdSource.pin
    words = "import", etcd.url, "--url", url, "--keyspace", "second"

    def after_pin(action):
        monkeypatch.setattr(import_source.EtcdSource, "pin", lambda source: (pin(source), action()))

    with api_on(url, keyspace="second") as api:
        after_pin(lambda: etcd.api.kv.Compact(rpc.CompactionRequest(revision=etcd.api.put(b"k0"))))
        assert "compacted revision" in output_of(*words, code=2)
        assert api.contents() == ([], [])

        wanted = etcd.api.contents()[0]
        after_pin(lambda: (etcd.api.put(b"k2"), etcd.api.leases.LeaseRevoke(rpc.LeaseRevokeRequest(ID=7))))
        assert "the source has changed meanwhile" in output_of(*words, code=1)
        kept = [each for each in wanted if not each.lease]
        until("the keys of the ended lease are gone", lambda: api.contents() == (kept, [(8, TTL_S + 8, [])]))

        after_pin(lambda: None)
        swap = importing._Destination.swap
        monkeypatch.setattr(importing._Destination, "swap", lambda *given: (api.put(b"own"), swap(*given)))
        api.kv.DeleteRange(rpc.DeleteRangeRequest(key=b"\0", range_end=b"\0"))
        api.leases.LeaseRevoke(rpc.LeaseRevokeRequest(ID=8))
        assert "clients write to the destination" in output_of(*words, code=2)
        assert [each.key for each in api.contents()[0]] == [b"own"]


def test_import_uses_tls_a_client_certificate_and_a_login(etcd, url, tmp_path, monkeypatch):
    if not shutil.which("openssl"):
        pytest.skip("openssl is not installed")
    etcd.api.put(b"secret")
    auth = rpc.AuthStub(etcd.api.channel)
    auth.UserAdd(rpc.AuthUserAddRequest(name="root", password="right"))
    auth.UserGrantRole(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    auth.AuthEnable(rpc.AuthEnableRequest())
    cert, key, (member,) = str(tmp_path / "cert"), str(tmp_path / "key"), etcd.nodes
    request = [
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-subj",
        "/CN=test",
        "-addext",
    ]
    files = "-keyout", key, "-out", cert
    subprocess.run(["openssl", *request, f"subjectAltName=IP:{member.host}", *files], check=True)
    member.kill()
    address = f"{member.host}:{free_ports(1)[0]}"
    member.command[member.command.index("--listen-client-urls") + 1] += f",https://{address}"
    member.command += [
        "--cert-file",
        cert,
        "--key-file",
        key,
        "--trusted-ca-file",
        cert,
        "--client-cert-auth",
    ]
    member.start()
    monkeypatch.setattr(import_source, "RETRY_S", 0)
    for name, value in {"CACERT": cert, "CERT": cert, "KEY": key, "PASSWORD": "wrong"}.items():
        monkeypatch.setenv(f"ETCDCTL_{name}", value)
    words = "import", f"etcds://root@{address}", "--url", url, "--keyspace", "third"
    until("etcd rejects the password", lambda: "authentication failed" in output_of(*words, code=2))
    monkeypatch.setenv("ETCDCTL_PASSWORD", "right")
    assert "imported 1 key " in output_of(*words)
    monkeypatch.delenv("ETCDCTL_CACERT")
    assert "cannot read the source" in output_of(*words, code=2)


def test_clients_continue_through_an_undo_and_through_restores(tmp_path):
    (tmp_path / "key").write_text("ab" * 32)
    backup = (tmp_path / "backup").as_uri(), "--encryption-key", f"file:{tmp_path / 'key'}"
    with one_node() as (cluster, url), api_on(url) as api, ExitStack() as stack:
        api.fill()
        output_of("backup", "start", *backup, "--url", url, "--spool", tmp_path)
        with ExitStack() as running:
            running.callback(output_of, "backup", "stop", "--url", url)
            stream = api.watch((seen := api.put(b"k0", b"0")) + 1)
            wanted = api.contents()
            assert cluster.change("KEYSPACE", "DROP", "etcd", "DELETE") == b"OK"
            until(
                "the front serves a new map", lambda: api.contents() == ([], []), 60, retry_on=grpc.RpcError
            )
            api.assert_continues(seen, stream)
            stream = api.watch((seen := api.put(b"after the drop")) + 1)
            output_of("restore", *backup, "--url", url, "--before", 1, "--yes")
            until("the front serves the old keys", lambda: api.contents() == wanted, retry_on=grpc.RpcError)
            api.assert_continues(seen, stream)
            wanted = api.contents()
        seen = api.put(b"lost")

        output_of("restore", *backup, "--url", url, "--keyspace", "etcd", "--as", "old")
        restored = [stack.enter_context(api_on(url, keyspace="old"))]
        new = stack.enter_context(Cluster(1))
        output_of("restore", *backup, "--data", tmp_path / "new", "--unencrypted")
        shutil.rmtree(new.node(1).data, ignore_errors=True)
        shutil.move(tmp_path / "new" / "node-1", new.node(1).data)
        new.start()
        restored.append(stack.enter_context(api_on(f"redis://{new.node(1).endpoint.redis_address}")))
        with cluster.node(1).client(20.0) as first, new.node(1).client(20.0) as second:
            assert (first.flushall(), second.flushall()) == (True, True)
        for each in restored:
            assert each.contents() == wanted
            each.assert_continues(seen)


def test_clients_continue_after_a_forced_promotion_with_lost_writes_and_after_an_import():
    with one_node() as (_, url), one_node() as (standby, standby_url), ExitStack() as stack:
        api = stack.enter_context(api_on(url))
        api.fill()
        api.put(b"large", bytes(200_000))
        words = "import", url, "--url", standby_url, "--follow", "--standby"
        with subprocess.Popen([sys.executable, "-m", "comity", *words]) as follower:
            try:
                for key in (b"copied", b"edited"):
                    api.put(key, lease=8)
                    comparison = "diff", url, standby_url
                    until("the standby is equal", lambda c=comparison: not run_in_process(*c).returncode, 60)
            finally:
                follower.kill()
        wanted = api.contents()
        _, new_url = stack.enter_context(one_node())
        output_of("import", url, "--url", new_url)
        api.put(b"lost")
        assert "etcd:map" in output_of(*comparison, code=1)
        with redis.Redis.from_url(url) as primary:
            seen = primary.execute_command("REV.JUMP", "etcd:map")[0]

        output_of("promote", "--force", "--allow-loss", "--url", standby_url)
        with standby.node(1).client(20.0) as client:
            assert client.flushall()
        with api_on(standby_url) as promoted:
            assert promoted.contents() == wanted
            promoted.assert_continues(seen)
            assert len(rpc.ClusterStub(promoted.channel).MemberList(rpc.MemberListRequest()).members) == 1

        with api_on(new_url) as imported:
            assert imported.contents() == wanted
            imported.assert_continues(seen)


def test_revisions_do_not_repeat_after_the_restore_of_a_point_before_the_first_front(tmp_path):
    backup = (tmp_path / "backup").as_uri()
    with one_node() as (_, url):
        output_of("backup", "start", backup, "--url", url, "--spool", tmp_path)
        output_of("backup", "stop", "--url", url)
        with api_on(url) as api:
            seen = api.put(b"lost")
    with Cluster(1) as new:
        output_of("restore", backup, "--data", tmp_path / "new")
        shutil.rmtree(new.node(1).data, ignore_errors=True)
        shutil.move(tmp_path / "new" / "node-1", new.node(1).data)
        new.start()
        with api_on(f"redis://{new.node(1).endpoint.redis_address}") as api:
            assert api.put(b"first") > seen
            api.assert_continues(seen)
