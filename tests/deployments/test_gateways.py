"""Gateways through the tasks of `comity deploy`, on fake hosts. `test_lives.py` mixes them with all steps."""

import time
import tomllib

import pytest
from tests.deployments.life import WORKERS, Life
from tests.deployments.machines import NODE, comity
from tests.deployments.truth import call, url_of

from comity.ops.deploy.description import DESCRIPTION_FILE, decode
from comity.ops.hosts.layout import NODE_SERVICE

pytestmark = pytest.mark.slow
FIRST, SECOND = WORKERS[:2]


@pytest.fixture
def life(tmp_path, monkeypatch):
    made = Life(tmp_path, 1, monkeypatch, interrupted_share=0, outdated_share=0)
    try:
        made.task("install", *made.truth.hosts, "--package", made.wheel, "--backup", made.truth.target)
        yield made
    finally:
        made.site.close()


def add(life, address, *options):
    done = life.deploy(life.secrets, "add", "--gateway", address, "--package", life.wheel, *options)
    assert not done.returncode, done.stderr
    return done.stdout


def refusal(life, *words):
    done = life.deploy(life.secrets, *words)
    assert "nothing was changed" in done.stderr
    return done.stderr


def settings_on(life, address):
    return tomllib.loads(life.machines[address].read(NODE_SERVICE.settings))


def stored_bytes(life, address):
    """The files are encrypted, so only their size shows what they hold. Zeros are preallocated space."""
    files = filter(lambda each: each.is_file(), life.machines[address].path(NODE_SERVICE.data).rglob("*"))
    return sum(len(each.read_bytes().rstrip(b"\0")) for each in files)


def test_move_is_offered_and_keeps_database_0_off_a_new_gateway(life):
    value = life.random.randbytes(500_000).hex()
    call(life.truth.hosts, "SET", "before", value)
    assert "--move-database-0" in add(life, FIRST)
    assert stored_bytes(life, FIRST) > 500_000
    life.machines[FIRST].power_off()
    call(life.truth.hosts, "CONFIG", "SET", "comity-changes", "yes")
    move = "add", "--gateway", SECOND, "--package", life.wheel, "--move-database-0"
    assert "comity-changes no" in life.deploy(life.secrets, *move, "--dry-run").stderr
    call(life.truth.hosts, "CONFIG", "SET", "comity-changes", "no")
    add(life, SECOND, "--move-database-0")
    call([SECOND], "SET", "after", value)
    assert call([SECOND], "MGET", "before", "after") == [value, value]
    assert stored_bytes(life, SECOND) < 400_000
    assert "database 0" not in add(life, SECOND, "--move-database-0")


def test_wiped_gateway_keeps_its_id_and_settings_and_only_the_operator_promotes_it(life):
    add(life, FIRST)
    shared = (life.secrets / "master.key").read_text()
    assert all(each.read_text() != shared for each in (life.secrets / "node-4").glob("*.key"))
    assert "under its workers" in life.deploy(life.secrets, "configure", "stop_timeout_s=7", "--on", 4).stdout
    life.machines[FIRST].wipe()
    for words in (("add", FIRST), ("replace", 3, FIRST), ("replace", 4, FIRST), ("rebuild", 4)):
        assert "deploy add --gateway" in refusal(life, *words)
    assert "is a server" in refusal(life, "add", "--gateway", life.truth.hosts[0])
    assert "needs --gateway" in refusal(life, "add", SECOND, "--move-database-0")
    assert "deploy remove 4" in refusal(life, "upgrade", life._new_wheel(), "--finalize")
    add(life, FIRST)
    assert settings_on(life, FIRST).items() >= {"node": 4, "gateway": True, "stop_timeout_s": 7}.items()

    assert not comity("member", "promote", 4, "--url", url_of(life.truth.hosts)).returncode
    time.sleep(3)
    life.task("install", "--backup-host", FIRST)  # A restore begins there.
    life.task("restore")
    assert len(decode((life.secrets / DESCRIPTION_FILE).read_bytes()).servers) == 4
    assert "gateway" not in settings_on(life, FIRST)


def test_gateway_that_no_task_has_seen_gets_no_vote_from_the_restore_of_lost_servers(life, monkeypatch):
    life.check()
    monkeypatch.setattr(life, "_record_changes", lambda: time.sleep(3))
    life.add_learner_as_gateway()
    for address in life.truth.hosts:
        life.machines[address].wipe()
    life.task("restore", "--package", life.wheel)
    assert set(life.network.nodes[life.truth.hosts[0]].host.default.core.members.voters) == {1, 2, 3}
    add(life, *life.truth.gateways)
    assert "taken its place" in refusal(life, "remove", 4)
    life.task("uninstall")
    assert not any(each.is_active(NODE) for each in life.machines.values())


def test_restore_does_not_guess_an_unknown_role_and_keeps_database_0_isolated(life, monkeypatch):
    assert not comity("keyspace", "isolate", "--url", url_of(life.truth.hosts)).returncode
    life.check()
    monkeypatch.setattr(life, "_record_changes", lambda: time.sleep(3))
    life.add_learner_as_gateway()
    for address in (*life.truth.hosts, *life.truth.gateways):
        life.machines[address].stop(NODE)
    assert "may be a gateway" in refusal(life, "restore")
    life.task("restore", *life.truth.hosts)
    host = life.network.nodes[life.truth.hosts[0]].host
    assert set(host.default.core.members.voters) == {1, 2, 3}
    assert "default" in host.metadata_group.catalogue.on_all_voters
    assert not host.status()["gateways_hold_data"]


@pytest.mark.soak
@pytest.mark.parametrize("origin", ["add_gateway", "add_learner_as_gateway", "start_gateway_by_hand"])
@pytest.mark.parametrize("fate", ["stop_gateway", "switch_off_gateway", "wipe_gateway", "empty_gateway"])
def test_absent_gateway_blocks_no_task_and_comes_back(origin, fate, tmp_path, monkeypatch):
    tasks = "renew", "install_again", "replace", "upgrade", "rebuild"
    Life(tmp_path, f"{origin} {fate}", monkeypatch).run(
        [origin, fate, *tasks, "repair_gateways", fate, "restore"]
    )
