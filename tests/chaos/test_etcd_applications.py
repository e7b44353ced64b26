"""Unmodified programs that store their state in etcd work through a killed leader and killed fronts.

Each test also runs on etcd itself (`-k on_etcd`), which shows whether a failure is comity's. The programs
listen on loopback, and contact nothing else.
"""

import json
import socket
import ssl
import struct
import subprocess
import sys
from contextlib import ExitStack, closing
from functools import partial
from urllib.error import HTTPError

import pytest
from tests.support.etcd_endpoints import (
    TIMEOUT_S,
    cluster_url,
    comity_endpoints,
    etcd_endpoints,
    fetch_json,
    installed,
    open_url,
    running,
)
from tests.support.patroni import patroni_pair
from tests.support.waiting import until

from comity.chaos.ports import free_ports

CONDA = "micromamba create --prefix /opt/{0} --channel conda-forge {0}"
eventually = partial(until, timeout_s=TIMEOUT_S, retry_on=OSError, pause_s=0.1)


@pytest.fixture(params=["on_comity", pytest.param("on_etcd", marks=pytest.mark.soak)])
def endpoints(request):
    with comity_endpoints() if request.param == "on_comity" else etcd_endpoints() as started:
        yield started


@pytest.fixture
def failures(endpoints):
    with closing(endpoints.failures()) as steps:
        yield steps


def status_of(url, body=None, **options):
    try:
        with open_url(url, body, **options) as response:
            return response.status
    except HTTPError as error:
        with error:
            return error.code


def test_traefik_follows_changes_of_its_routes(endpoints, failures, tmp_path):
    traefik = installed("traefik", CONDA.format("traefik"))
    web, backend = (f"127.0.0.1:{port}" for port in free_ports(2))
    command = [
        *(traefik, "--global.checkNewVersion=false", "--global.sendAnonymousUsage=false"),
        *(f"--entryPoints.web.address={web}", f"--entryPoints.backend.address={backend}"),
        *("--ping.entryPoint=backend", "--providers.providersThrottleDuration=10ms"),
        f"--providers.etcd.endpoints={','.join(endpoints.addresses)}",
    ]

    def is_routed(step):
        return status_of(f"http://{web}/ping", headers={"Host": f"site-{step}.test"}) == 200

    # The only service is Traefik's own health check, on its second port.
    endpoints.repeat("put", "traefik/http/services/site/loadBalancer/servers/0/url", f"http://{backend}")
    endpoints.repeat("put", "traefik/http/routers/site/entryPoints/0", "web")
    endpoints.repeat("put", "traefik/http/routers/site/service", "site")
    with running("traefik", command, tmp_path):
        for step in failures:
            endpoints.repeat("put", "traefik/http/routers/site/rule", f"Host(`site-{step}.test`)")
            eventually(f"route {step} is served", partial(is_routed, step))
            assert not is_routed(step - 1)
        endpoints.repeat("del", "--prefix", "traefik/http/routers/")
        eventually("the route is gone", lambda: not is_routed(step))


def resolve(port, name):
    """Return the response code of a DNS query for one A record, and the address if there is one."""
    labels = b"".join(bytes([len(label)]) + label for label in name.encode().split(b"."))
    with socket.socket(type=socket.SOCK_DGRAM) as resolver:
        resolver.settimeout(6)
        resolver.connect(("127.0.0.1", port))
        resolver.send(struct.pack("!6H", 1, 0, 1, 0, 0, 0) + labels + struct.pack("!BHH", 0, 1, 1))
        reply = resolver.recv(512)
    _, flags, _, answers = struct.unpack_from("!4H", reply)
    return flags & 15, socket.inet_ntoa(reply[-4:]) if answers else None


@pytest.mark.soak
def test_coredns_answers_with_the_current_records(endpoints, failures, tmp_path):
    coredns = installed("coredns", CONDA.format("coredns"))
    (port,) = free_ports(1)
    plugin = f"etcd {{\n endpoint {' '.join(endpoints.urls)}\n }}"
    (tmp_path / "Corefile").write_text(f"site.test:{port} {{\n bind 127.0.0.1\n errors\n {plugin}\n}}\n")
    no_error, server_failure, no_such_name = 0, 2, 3

    def answer(name):
        """A query may fail in a failover, but its first answer must be current."""
        found = resolve(port, name)
        return found[0] != server_failure and found

    with running("coredns", [coredns, "-conf", "Corefile"], tmp_path):
        for step in failures:
            address = f"127.0.1.{step}"
            endpoints.repeat("put", "/skydns/test/site/api", json.dumps({"host": address}))
            assert eventually("an answer", partial(answer, "api.site.test")) == (no_error, address)
            endpoints.repeat("del", "/skydns/test/site/api")
            assert eventually("an answer", partial(answer, "api.site.test")) == (no_such_name, None)


@pytest.mark.soak
def test_patroni_keeps_its_primary_and_fails_over_when_the_primary_dies(endpoints, failures):
    with patroni_pair(endpoints.addresses) as (primary, replica):
        primary.sql("CREATE TABLE steps (step int)")
        for step in failures:
            # The change passes from one Patroni to the other through the store.
            change = {"postgresql": {"parameters": {"work_mem": f"{5 + step}MB"}}}
            eventually("the change is stored", partial(primary.call, "config", change, "PATCH"))
            for server in (primary, replica):
                eventually("the change applies", lambda: server.sql("SHOW work_mem") == [(f"{5 + step}MB",)])  # noqa: B023
            primary.sql(f"INSERT INTO steps VALUES ({step})")
        assert primary.wait_for("primary")["timeline"] == 1
        assert "demot" not in primary.process.output().lower()
        rows = [(each,) for each in range(step + 1)]
        eventually("the replica has all rows", lambda: replica.sql("SELECT * FROM steps ORDER BY 1") == rows)

        primary.process.kill()  # Its lock remains until the lease expires.
        primary.stop_postgresql()
        replica.wait_for("primary")
        eventually("the promotion", lambda: replica.sql("SELECT pg_is_in_recovery()") == [(False,)])
        assert replica.sql("INSERT INTO steps VALUES (-1) RETURNING step") == [(-1,)]


@pytest.mark.soak
def test_patroni_pair_moves_from_etcd_and_back_without_restarting_postgresql(tmp_path):
    """These are the steps of docs/getting-started/migrating-from-etcd.md."""
    with comity_endpoints() as new, etcd_endpoints(1) as old, patroni_pair(old.addresses) as pair:
        primary, replica = pair
        primary.patronictl("edit-config", "--force", "--pg", "work_mem=7MB")
        started = [server.sql("SELECT pg_postmaster_start_time()") for server in pair]

        primary.patronictl("pause", "--wait")
        for server in pair:
            server.process.stop()
        source, url = f"etcd://{old.addresses[0]}", cluster_url(new.cluster)
        subprocess.run([sys.executable, "-m", "comity", "import", source, "--url", url], check=True)
        old.servers[0].kill()
        for server, role in zip(pair, ("primary", "replica"), strict=True):
            server.configure(new.addresses)
            server.process.start()
            server.wait_for(role)
        primary.patronictl("resume", "--wait")

        assert [server.sql("SELECT pg_postmaster_start_time()") for server in pair] == started
        assert "work_mem: 7MB" in primary.patronictl("show-config")
        primary.patronictl("switchover", "--force", "--candidate", replica.name)
        replica.wait_for("primary")
        primary.wait_for("replica")
        assert new.etcdctl("get", "/service/pair/leader", "--print-value-only") == f"{replica.name}\n"

        # etcd has seen neither the switchover nor this change.
        primary.patronictl("edit-config", "--force", "--pg", "work_mem=8MB")
        started = [server.sql("SELECT pg_postmaster_start_time()") for server in pair]
        old.servers[0].start()
        old.wait_ready()
        primary.patronictl("pause", "--wait")
        settings = tmp_path / "settings.yml"
        settings.write_text(primary.patronictl("show-config"))
        for server in pair:
            server.process.stop()
        for server, role in ((replica, "primary"), (primary, "replica")):
            server.configure(old.addresses)
            server.process.start()
            server.wait_for(role)
        primary.patronictl("edit-config", "--force", "--replace", settings)
        primary.patronictl("resume", "--wait")

        assert [server.sql("SELECT pg_postmaster_start_time()") for server in pair] == started
        assert "work_mem: 8MB" in primary.patronictl("show-config")
        assert old.etcdctl("get", "/service/pair/leader", "--print-value-only") == f"{replica.name}\n"


def start_vault(stack, name, endpoints, directory):
    vault = installed("vault", CONDA.format("vault"))
    api, peers = (f"127.0.0.1:{port}" for port in free_ports(2))
    settings = {
        "storage": {"etcd": {"address": ",".join(endpoints.urls), "ha_enabled": "true"}},
        "listener": {"tcp": {"address": api, "cluster_address": peers, "tls_disable": True}},
        "api_addr": f"http://{api}",
        "cluster_addr": f"https://{peers}",
        "disable_mlock": True,
    }
    (directory / f"{name}.json").write_text(json.dumps(settings))
    command = [vault, "server", f"-config={name}.json"]
    # Without the address of a session bus, one of Vault's libraries starts a D-Bus daemon.
    environment = {"CHECKPOINT_DISABLE": "1", "DBUS_SESSION_BUS_ADDRESS": "/dev/null"}
    process = stack.enter_context(running(name, command, directory, **environment))
    eventually(f"{name} listens", lambda: fetch_json(f"http://{api}/v1/sys/seal-status"))
    return process, f"http://{api}/v1"


@pytest.mark.soak
def test_vault_keeps_its_secrets_and_its_standby_takes_over(endpoints, failures, tmp_path):
    with ExitStack() as stack:
        process, active = start_vault(stack, "active", endpoints, tmp_path)
        _, standby = start_vault(stack, "standby", endpoints, tmp_path)
        keys = fetch_json(
            f"{active}/sys/init", {"secret_shares": 1, "secret_threshold": 1}, timeout_s=TIMEOUT_S
        )
        call = partial(fetch_json, headers={"X-Vault-Token": keys["root_token"]})
        for url in (active, standby):
            assert not call(f"{url}/sys/unseal", {"key": keys["keys"][0]})["sealed"]
            eventually("one is active", lambda: call(f"{active}/sys/health"))
        call(f"{active}/sys/mounts/secret", {"type": "kv"})
        for step in failures:
            # The standby forwards requests to the holder of the lock.
            eventually("a write", lambda: call(f"{standby}/secret/{step}", {"value": step}) is None)  # noqa: B023
            assert not eventually("the active one", lambda: call(f"{active}/sys/health"))["standby"]
        assert "leadership lost" not in process.output()

        process.kill()
        eventually("the standby is active", lambda: call(f"{standby}/sys/health"))
        names = eventually("a list", lambda: call(f"{standby}/secret?list=true"))["data"]["keys"]
        assert [call(f"{standby}/secret/{name}")["data"]["value"] for name in names] == list(range(step + 1))


@pytest.fixture
def kubernetes(endpoints, tmp_path):
    """The URL of a kube-apiserver, and the options of a request to it."""
    apiserver = installed("kube-apiserver", CONDA.format("kubernetes-server"))
    (port,) = free_ports(1)
    subprocess.run(["openssl", "genrsa", "-out", tmp_path / "accounts.key", "2048"], check=True)
    (tmp_path / "tokens.csv").write_text("secret,admin,admin,system:masters\n")
    command = [
        *(apiserver, f"--etcd-servers={','.join(endpoints.urls)}", "--etcd-compaction-interval=5s"),
        *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", f"--secure-port={port}"),
        *("--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.0.0.0/24"),
        *("--cert-dir=.", "--token-auth-file=tokens.csv", "--service-account-issuer=https://127.0.0.1"),
        *("--service-account-key-file=accounts.key", "--service-account-signing-key-file=accounts.key"),
        "--event-ttl=5s",
    ]
    with running("kube-apiserver", command, tmp_path):
        context = eventually(
            "a certificate", lambda: ssl.create_default_context(cafile=tmp_path / "apiserver.crt")
        )
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        options = {"context": context, "headers": {"Authorization": "Bearer secret"}}
        url = f"https://127.0.0.1:{port}"
        for path in ("readyz", "api/v1/namespaces/default"):
            eventually(path, lambda: status_of(f"{url}/{path}", **options) == 200)  # noqa: B023
        yield f"{url}/api/v1/namespaces/default", options


@pytest.mark.soak
def test_kube_apiserver_stores_lists_and_watches_objects(kubernetes, failures):
    namespace, options = kubernetes
    call, status = partial(fetch_json, **options), partial(status_of, **options)
    maps = f"{namespace}/configmaps"
    start = call(maps)["metadata"]["resourceVersion"]
    names = []
    with open_url(f"{maps}?watch=1&resourceVersion={start}", timeout_s=TIMEOUT_S, **options) as watch:
        for step in failures:
            names.append(name := f"map-{step}")
            # 409 means that an earlier attempt, whose outcome was unknown, has created it.
            eventually("a create", lambda: status(maps, {"metadata": {"name": name}}) in (201, 409))
            event = json.loads(watch.readline())
            assert (event["type"], event["object"]["metadata"]["name"]) == ("ADDED", name)
            changed = event["object"] | {"data": {"step": str(step)}}
            eventually("an update", lambda: status(f"{maps}/{name}", changed, method="PUT") in (200, 409))  # noqa: B023
            assert json.loads(watch.readline())["object"]["data"] == changed["data"]
            assert status(f"{maps}/{name}", changed | {"data": {}}, method="PUT") == 409

    first = call(f"{maps}?limit=2")
    call(f"{maps}/{names[-1]}", method="DELETE")
    rest = call(f"{maps}?continue={first['metadata']['continue']}")
    assert [each["metadata"]["name"] for each in first["items"] + rest["items"]] == names
    assert [each["metadata"]["name"] for each in call(maps)["items"]] == names[:-1]

    call(f"{namespace}/events", {"metadata": {"name": "brief"}, "involvedObject": {"namespace": "default"}})
    eventually("the event's lease expires", lambda: status(f"{namespace}/events/brief") == 404)
