"""`comity deploy` on hosts with real systemd, sshd, accounts and TLS.

The first test runs the commands of the operator's pages as they are printed. The others interrupt each task,
and print its longest pause of writes.
"""

import json
import shutil
import time
import tomllib
import zipfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from tests.releases.old_sources import LAST_WITH_OLDER_FORMAT as RELEASE
from tests.support.hosts import Hosts, can_run
from tests.support.runbooks import commands
from tests.support.waiting import until
from tests.support.write_load import Load

import comity
from comity.formats.versions import SUPPORTED
from comity.placement import SLOTS, slot_of

pytestmark = pytest.mark.skipif(
    not can_run() or not shutil.which("redis-cli"),
    reason="needs root, systemd-nspawn, sshd, sudo and redis-cli",
)
eventually = partial(until, timeout_s=120, retry_on=(AssertionError,), pause_s=1)
BACKUP = "file:///var/backups/comity"
MAX_PAUSE_S = 5
"""A longer time without a successful write counts as an outage. It leaves room for an election."""


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with Hosts(tmp_path, 5) as made:
        yield made


def report(hosts: Hosts, command: str) -> dict:
    hosts.run(f"comity {command} --json >report.json")
    return json.loads((hosts.directory / "report.json").read_text())


def nodes(hosts: Hosts) -> dict[int, dict]:
    """Return each member's status, by its ID. Fails unless all are ready."""
    return {each["node"]: each for each in report(hosts, "status").values()}


def processes(hosts: Hosts) -> dict[int, int]:
    return {host: found for host in hosts.numbers if (found := hosts.process(host))}


def redis_cli(host: int, words: str) -> str:
    return f"redis-cli --tls --cacert comity-secrets/ca.crt -h 10.0.0.{host} {words}"


def load_on(hosts: Hosts, password: str, user: str = "admin") -> Load:
    return Load(hosts, password, hosts.directory / "comity-secrets/ca.crt", user)


def lose_disk(hosts: Hosts, host: int) -> None:
    hosts.on(host, "systemctl stop comity && rm -r /var/lib/comity && systemctl start --no-block comity")


def flush(hosts: Hosts, load: Load) -> None:
    """Delete all keys, once the backup has them."""
    wait_for_backup(hosts)
    hosts.run("comity cli FLUSHALL")
    assert len(load.lost()) == len(load.acknowledged)


def wait_for_backup(hosts: Hosts) -> None:
    def newest_s() -> float:
        return report(hosts, "backup status")["newest_ms"] / 1000

    now_s = time.time()
    eventually("the backup has every write", lambda: newest_s() > now_s + 1)


# -- the operator's pages


def follow(hosts: Hosts, page: str, heading: str, only: slice = slice(None)) -> None:
    """Run a section's commands, and agree to their questions."""
    lines = [line for _, line in commands(page, heading)][only]
    assert lines
    for line in lines:
        if line.startswith("comity deploy"):
            hosts.run(line, typed="y\n", terminal=True)
        elif line == "comity status":
            eventually(line, partial(hosts.run, line))
        else:
            hosts.run(line, typed="secret")


def start_anonymous_client(hosts: Hosts, host: int) -> Path:
    """Try to write without a login until the node asks for one, and return the file with the replies."""
    log = hosts.directory / f"anonymous-{host}"
    attempt = f"{redis_cli(host, 'SET a b')} | tee -a {log.name} | grep NOAUTH"
    log.touch()
    wait = f"until [ -e {hosts.root(host)}/etc/systemd/system/comity.service ]; do sleep 1; done"
    hosts.run(f"{{ {wait}; until {attempt}; do sleep 0.2; done; }} >/dev/null 2>&1 &")
    return log


def assert_secrets_stay_where_they_belong(hosts: Hosts) -> None:
    holders = {"ca.key": [], "admin.password": [], "node-2/node.key": [2]}
    holders |= {"backup/backup.key": [1], "backup/password": [1]}
    for host in (1, 2, 3):
        assert Path(f"/proc/{hosts.process(host)}").stat().st_uid != 0
        stored = hosts.files(host)
        assert not [path for path, data in stored.items() if b"confidential" in data]
        for name, allowed in holders.items():
            secret = (hosts.directory / "comity-secrets" / name).read_bytes().strip()
            modes = [path.stat().st_mode & 0o777 for path, data in stored.items() if secret in data]
            assert modes == [0o600] * (host in allowed), name
            assert secret not in (hosts.directory / "ssh.log").read_bytes()


def other_build(wheel: Path, directory: Path) -> Path:
    """Return a wheel with the same code and another digest."""
    copy = Path(shutil.copy(wheel, directory))
    with zipfile.ZipFile(copy, "a") as archive:
        archive.comment = b"another build"
    return copy


def test_commands_of_the_operators_pages_work_as_printed(hosts: Hosts) -> None:
    hosts.placeholders |= {"WHEEL": str(hosts.wheel()), "APP_PASSWORD": "secret"}
    replies = start_anonymous_client(hosts, 1)
    follow(hosts, "deployment.md", "Installing a cluster")
    eventually("the node asks for a login", lambda: "NOAUTH" in replies.read_text())
    assert "OK" not in replies.read_text().split()
    shop = "--user shop --pass secret"
    eventually(
        "a write", lambda: "OK" in hosts.run(redis_cli(2, f"{shop} SET orders:1 confidential")).split()
    )
    eventually("a refusal", lambda: "NOPERM" in hosts.run(redis_cli(2, f"{shop} GET other")))
    assert "PONG" not in hosts.run(f"redis-cli -h 10.0.0.2 {shop} PING || true")
    assert_secrets_stay_where_they_belong(hosts)

    with load_on(hosts, "secret", "shop") as load:
        load.wait_for_a_write()
        follow(hosts, "tls.md", "Renewal")
        hosts.run("comity certs issue shop")
        certified = redis_cli(
            2, "--cert comity-secrets/user-shop.crt --key comity-secrets/user-shop.key PING"
        )
        assert "PONG" in hosts.run(certified)
        follow(hosts, "tls.md", "Revocation")
        assert "PONG" not in hosts.run(f"{certified} || true")
        follow(hosts, "stopping.md", "With comity deploy", slice(1))
        assert not processes(hosts)
        assert not hosts.process(1, "comity-backup")
        follow(hosts, "stopping.md", "With comity deploy", slice(1, None))
        load.wait_for_a_write()
        lose_disk(hosts, 3)
        follow(hosts, "replacing-a-node.md", "Rebuilding a node")

        hosts.placeholders["WHEEL"] = str(other_build(hosts.wheel(), hosts.directory))
        before = processes(hosts)
        follow(hosts, "upgrades.md", "Rolling upgrade", slice(1))
        assert processes(hosts).keys() == before.keys()
        assert not processes(hosts).items() & before.items()

        hosts.power_off(3)
        follow(hosts, "replacing-a-node.md", "Replacing a node")
    assert eventually("all nodes are ready", partial(nodes, hosts)).keys() == {1, 2, 4}
    assert not load.lost()

    flush(hosts, load)
    follow(hosts, "disaster-recovery.md", "Undoing a flush")
    assert not load.lost()
    wait_for_backup(hosts)
    before = processes(hosts)
    follow(hosts, "disaster-recovery.md", "Restoring a cluster from a backup", slice(1))
    assert not load.lost()
    assert not processes(hosts).items() & before.items()
    follow(hosts, "deployment.md", "Uninstalling")
    assert not processes(hosts)


# -- interruptions


def interrupted(hosts: Hosts, task: str, when: Callable[[str], object], load: Load | None = None) -> None:
    """Kill a task once, and repeat it. With a `load`, no write may be lost or have to wait long."""
    if load is None:
        hosts.interrupt(f"comity deploy {task}", when)
        hosts.run(f"comity deploy {task}")
        return
    with load.measuring() as pause:
        interrupted(hosts, task, when)
    print(f"longest pause: {pause.longest_s:.2f} s in {task}")
    assert pause.longest_s < MAX_PAUSE_S
    assert not load.lost()


def once_a_node_restarts(hosts: Hosts) -> Callable[[str], bool]:
    before = processes(hosts)
    return lambda _: processes(hosts) != before


def renew(hosts: Hosts, load: Load) -> None:
    def certificates() -> set[bytes]:
        return {(hosts.root(host) / "etc/comity-secrets/node.crt").read_bytes() for host in running}

    running = processes(hosts)
    old = certificates()
    interrupted(hosts, "renew --within 400", lambda _: certificates() != old, load)
    assert not certificates() & old
    assert processes(hosts) == running


def rebuild(hosts: Hosts, load: Load, host: int) -> None:
    lose_disk(hosts, host)
    identity = hosts.root(host) / "etc/comity-secrets/installed-id"
    interrupted(hosts, f"rebuild {host} --yes", lambda _: int(identity.read_text()) != host, load)
    assert [node > 1000 for node in nodes(hosts) if node % 1000 == host] == [True]


def restore(hosts: Hosts, load: Load) -> None:
    """Restore the cluster, and check that it has all writes and a backup."""
    wait_for_backup(hosts)
    interrupted(hosts, "restore --yes", once_a_node_restarts(hosts))
    assert not load.lost()
    assert "restored-" in hosts.run("comity backup status")


def uninstall(hosts: Hosts) -> None:
    running = processes(hosts)
    interrupted(hosts, "uninstall --yes", once_a_node_restarts(hosts))
    for host in running:
        assert not hosts.process(host)
        assert not hosts.process(host, "comity-backup")
        assert not list(hosts.root(host).glob("etc/systemd/system/**/comity*"))
        assert list(hosts.root(host).glob("var/lib/comity.removed-*/wal"))


@pytest.mark.soak
def test_each_task_survives_an_interruption_under_load(hosts: Hosts) -> None:
    package = f"--package {hosts.wheel()}"
    logins = "root@10.0.0.1 operator@10.0.0.2 root@10.0.0.3"
    interrupted(hosts, f"install {logins} {package} --backup {BACKUP} --yes", lambda _: hosts.process(2))
    assert nodes(hosts).keys() == {1, 2, 3}

    with load_on(hosts, (hosts.directory / "comity-secrets/admin.password").read_text().strip()) as load:
        renew(hosts, load)
        rebuild(hosts, load, 2)
        # Host 1 also has the backup, and probably the leader.
        interrupted(hosts, f"replace 1 operator@10.0.0.4 {package}", lambda _: hosts.process(4), load)
        assert processes(hosts).keys() == {2, 3, 4}
        assert hosts.process(4, "comity-backup")
        interrupted(hosts, f"add root@10.0.0.5 {package}", lambda _: hosts.process(5), load)
        assert len(nodes(hosts)) == 4

    flush(hosts, load)
    interrupted(hosts, "undo --yes", lambda output: "[1/" in output)
    assert not load.lost()
    restore(hosts, load)
    assert len(nodes(hosts)) == 4
    uninstall(hosts)


@pytest.mark.soak
def test_released_cluster_is_rebuilt_upgraded_and_restored_with_interruptions(hosts: Hosts) -> None:
    def releases() -> set[tuple[str, int]]:
        return {(each["version"], each["format"]) for each in nodes(hosts).values()}

    for host in (1, 2, 3):
        hosts.install(host, hosts.wheel(RELEASE))
    hosts.run(f"comity-{RELEASE} init --at 1=10.0.0.1 --at 2=10.0.0.2 --at 3=10.0.0.3 --backup {BACKUP}")
    for folder, host in (("node-1", 1), ("node-2", 2), ("node-3", 3), ("backup", 1)):
        hosts.run(f"comity-secrets/{folder}/install.sh root@10.0.0.{host}")
    hosts.run("comity deploy install")
    [(old_version, old_format)] = releases()
    assert old_format < SUPPORTED.newest

    with load_on(hosts, hosts.placeholders["ADMIN_PASSWORD"]) as load:
        rebuild(hosts, load, 3)
        upgrade = f"upgrade {hosts.wheel()}"
        interrupted(hosts, upgrade, once_a_node_restarts(hosts), load)
        assert releases() == {(comity.__version__, old_format)}
        interrupted(hosts, "rollback", once_a_node_restarts(hosts), load)
        assert releases() == {(old_version, old_format)}
        interrupted(hosts, upgrade, lambda output: "] restart the backup" in output, load)
        interrupted(hosts, "upgrade --finalize --yes", lambda output: "] finalize" in output, load)
        assert releases() == {(comity.__version__, SUPPORTED.newest)}

    restore(hosts, load)
    assert nodes(hosts).keys() == {1, 2, 3}
    uninstall(hosts)


# -- several nodes on each host

SERVICES = ("comity", "comity-6380")
KEYS = list({slot_of(b"k%d" % n) * 24 // SLOTS: f"k{n}" for n in range(500)}.values())
"""A key in each 24th of the hash slots, and so in every shard."""


def admin_password(hosts: Hosts) -> str:
    return (hosts.directory / "comity-secrets/admin.password").read_text().strip()


def all_processes(hosts: Hosts) -> dict[tuple[int, str], int]:
    found = {(host, name): hosts.process(host, name) for host in hosts.numbers for name in SERVICES}
    return {place: process for place, process in found.items() if process}


def as_admin(hosts: Hosts, host: int, use: Callable, kind: type = redis.Redis, port: int = 6380, **options):
    """Call `use` with a client on the administration machine."""
    options |= {"ssl": True, "ssl_ca_certs": str(hosts.directory / "comity-secrets/ca.crt")}
    options |= {"username": "admin", "password": admin_password(hosts), "decode_responses": True}
    options |= {"socket_timeout": 5, "socket_connect_timeout": 2, "retry": Retry(NoBackoff(), 0)}

    def call():
        with kind(host=f"10.0.0.{host}", port=port, **options) as client:
            return use(client)

    with ThreadPoolExecutor(1, initializer=hosts.enter_network) as thread:
        errors = (redis.RedisError, redis.exceptions.RedisClusterException)
        return until("an answer", lambda: [thread.submit(call).result()], 60, retry_on=errors, pause_s=1)[0]


def shards_of(hosts: Hosts, host: int, keyspace: str) -> list[list[str]]:
    """Return the hosts of each shard's replicas."""

    def query(client: redis.Redis) -> list[list[str]]:
        addresses = json.loads(client.execute_command("COMITY.STATUS"))["addresses"]
        info = json.loads(client.execute_command("KEYSPACE", "INFO", keyspace))
        shards = [each["nodes"] for each in info.get("shards", [info])]
        return [sorted(addresses[str(node)]["peer"].partition(":")[0] for node in each) for each in shards]

    return as_admin(hosts, host, query)


@pytest.mark.soak
def test_every_shard_serves_while_each_host_with_two_nodes_is_cut_off(tmp_path: Path) -> None:
    def exchange(before: str | None, after: str, client: redis.Redis) -> None:
        for key in KEYS:
            assert client.get(key) in (before, after)  # An earlier attempt may have written it.
            client.set(key, after)
            assert client.get(key) == after

    with Hosts(tmp_path, 3) as hosts:
        hosts.placeholders["WHEEL"] = str(hosts.wheel())
        [(_, install)] = commands("scaling.md", "Several nodes per machine")
        (example,) = (line for line in hosts.run(install).splitlines() if "redis-cli -c" in line)
        assert "OK" in hosts.run(f"{example} SET greeting hello")
        running = all_processes(hosts)
        assert len(running) == 6
        for host, name in running:
            settings = tomllib.loads((hosts.root(host) / f"etc/{name}.toml").read_text())
            memory_kib = int(Path("/proc/meminfo").read_text().split()[1])
            assert settings["memory_bytes"] == f"{memory_kib >> 11}mb"
        as_admin(hosts, 1, partial(exchange, None, "0"), db=1)
        as_admin(hosts, 1, partial(exchange, None, "0 again"))
        assert len(as_admin(hosts, 1, lambda each: each.get_primaries(), redis.RedisCluster, 6679)) > 3

        for host in hosts.numbers:
            other, value, last = host % 3 + 1, str(host), str(host - 1)
            with hosts.cut_off(host):
                as_admin(hosts, other, partial(exchange, f"{last} again", value))
                as_admin(hosts, other, partial(exchange, last, value), db=1)
                as_admin(hosts, other, partial(exchange, value, f"{value} again"), redis.RedisCluster, 6679)
                as_admin(hosts, other, lambda each: each.set("created", "now"), db=1 + host)
            eventually("the host is back", partial(hosts.run, "comity status --wait --timeout 1m"))

        for keyspace, count in (("default", 6), *((f":db{number}", 1) for number in (1, 2, 3, 4))):
            assert shards_of(hosts, 1, keyspace) == [["10.0.0.1", "10.0.0.2", "10.0.0.3"]] * count
        assert all_processes(hosts) == running


def assert_spread(hosts: Hosts, *numbers: int) -> None:
    assert all_processes(hosts).keys() == {(host, name) for host in numbers for name in SERVICES}
    assert len(nodes(hosts)) == 2 * len(numbers)
    for shard in (*shards_of(hosts, 1, "default"), *shards_of(hosts, 1, ":db1")):
        assert len(set(shard)) == len(shard) >= 3


@pytest.fixture
def shared_hosts(tmp_path: Path) -> Iterator[Hosts]:
    """Three hosts with two nodes each, from an interrupted installation, and a blank one."""
    with Hosts(tmp_path) as hosts:
        hosts.placeholders["WHEEL"] = str(hosts.wheel())
        install = "install root@10.0.0.1 operator@10.0.0.2 root@10.0.0.3 --package WHEEL --nodes-per-host 2"
        interrupted(hosts, f"{install} --backup {BACKUP} --yes", lambda _: hosts.process(2))
        as_admin(hosts, 1, lambda each: each.set("k", "v"), db=1)
        yield hosts


@pytest.mark.soak
def test_hosts_with_two_nodes_are_rebuilt_replaced_and_added(shared_hosts: Hosts) -> None:
    hosts = shared_hosts
    with load_on(hosts, admin_password(hosts)) as load:
        load.wait_for_a_write()
        hosts.on(2, f"systemctl stop {' '.join(SERVICES)} && rm -r /var/lib/comity /var/lib/comity-6380")
        assert "rebuild 3" in hosts.run("comity deploy rebuild 4 --yes")
        hosts.run("comity deploy rebuild 3 --yes")
        assert_spread(hosts, 1, 2, 3)
        hosts.power_off(3)
        interrupted(hosts, "replace 6 root@10.0.0.4 --package WHEEL --yes", lambda _: hosts.process(4))
        assert_spread(hosts, 1, 2, 4)
        hosts.boot(3)
        hosts.run("comity deploy add root@10.0.0.3 --package WHEEL")
        assert_spread(hosts, 1, 2, 3, 4)
    assert not load.lost()


@pytest.mark.soak
def test_hosts_with_two_nodes_are_restored_renewed_upgraded_and_uninstalled(shared_hosts: Hosts) -> None:
    def restarts_all(task: str) -> None:
        before = all_processes(hosts)
        hosts.run(f"comity deploy {task}")
        assert all_processes(hosts).keys() == before.keys()
        assert not all_processes(hosts).items() & before.items()
        assert as_admin(hosts, 2, lambda each: each.get("k"), db=1) == "v"

    hosts = shared_hosts
    wait_for_backup(hosts)
    restarts_all("restore --yes")
    assert_spread(hosts, 1, 2, 3)
    running = all_processes(hosts)
    hosts.run("comity deploy renew --within 400")
    assert all_processes(hosts) == running
    with load_on(hosts, admin_password(hosts)) as load:
        load.wait_for_a_write()
        restarts_all(f"upgrade {other_build(hosts.wheel(), hosts.directory)}")
        restarts_all("rollback")
    flush(hosts, load)
    hosts.run("comity deploy undo --yes")
    assert not load.lost()
    hosts.run("comity deploy uninstall --yes")
    assert not all_processes(hosts)
    assert not list(hosts.root(2).glob("etc/systemd/system/**/comity*"))
