"""`comity deploy configure` and `restart`, on fake hosts whose settings get the real check."""

import contextlib
import itertools
import tomllib

import pytest
from msgspec.structs import replace
from tests.support import upgrade_hosts as fakes
from tests.support.upgrade_hosts import NODES, SECOND_NODES

from comity.ops.deploy import startup
from comity.ops.deploy.configure import plan_configure, plan_restart
from comity.ops.deploy.host import Host, HostError
from comity.ops.deploy.remote import settings_probe
from comity.ops.deploy.settings_edits import edited, parse_changes
from comity.ops.errors import CommandError
from comity.ops.hosts.layout import Instance
from comity.ops.hosts.rendering import node_unit, with_start_check
from comity.server.encryption import DataKeys

FIRST = "# Mine\nnode = 1\n"
PATH = NODES[0].service.settings
BUSY_PORT = 22


class Killed(BaseException): ...


class World(fakes.World):
    def __init__(self, monkeypatch, nodes=NODES):
        super().__init__(monkeypatch, nodes)
        self.files = {(each.host, each.service.settings): FIRST for each in nodes}
        self.in_use = dict(self.files)
        monkeypatch.setattr(Host, "read", lambda *file: self.files.get(file, ""))
        monkeypatch.setattr(Host, "write", lambda host, *rest: self.write(host, *rest))  # noqa: PLW0108
        monkeypatch.setattr(Host, "failure_of", lambda *_: "")
        monkeypatch.setattr(startup, "settings_error", lambda _, text: error_in(text))

    def change(self):
        self.changes_left -= 1
        if self.changes_left == -1:
            raise Killed

    def write(self, host, path, data):
        self.change()
        self.files[host, path] = data.decode()

    def restart(self, host, service):
        text = self.files[file := (host, f"/etc/{service}.toml")]
        self.crashing = fakes.A if f"port = {BUSY_PORT}" in text else None
        super().restart(host, service)
        self.in_use[file] = text
        if self.crashing:
            raise HostError("cannot listen")

    def facts(self, node):
        found = super().facts(node)
        return replace(found, node=replace(found.node, settings=self.files[node.host, node.service.settings]))

    def state(self):
        state = super().state()
        state.is_healthy = lambda node: node in state.responding
        return state

    def require_majority_without(self, nodes):
        if 2 * len(self.responding().keys() - nodes) <= len(self.all_nodes):
            raise CommandError("the cluster needs it", 1)

    def configure(self, node=None, **changes):
        self.run(plan_configure(self, changes, node))


def error_in(text, data="/nonexistent"):
    return settings_probe.error_in(text.encode(), PATH, str(data), is_running=True)


@pytest.mark.slow
@pytest.mark.parametrize(("port", "expected"), [(7, f"{FIRST}cluster_port = 7\n"), (BUSY_PORT, FIRST)])
def test_interrupted_change_ends_with_the_new_settings_or_fails_with_the_old(monkeypatch, port, expected):
    for changes in itertools.count():
        world = World(monkeypatch)
        world.changes_left = changes
        with contextlib.suppress(Killed, CommandError):
            world.configure(cluster_port=port)
        was_killed, world.changes_left = world.changes_left < 0, -1
        fails = pytest.raises(CommandError, match=r"(?s)cannot listen.*old settings again")
        with fails if port == BUSY_PORT else contextlib.nullcontext():
            world.configure(cluster_port=port)
        assert set(world.in_use.values()) == set(world.files.values()) - {""} == {expected}
        assert len(world.responding()) == 3
        if not was_killed:
            break
    assert changes > 5


@pytest.mark.slow
def test_typo_on_the_last_host_stops_no_node_and_can_be_unset(monkeypatch):
    world = World(monkeypatch)
    world.files[NODES[0].host, PATH] += "lables = 'a=b'\n"
    with pytest.raises(CommandError, match=f"node 1 .*{PATH}; did you mean 'labels'"):
        plan_restart(world)
    world.machines[NODES[0].host].node = None
    with pytest.raises(CommandError, match="needs it"):
        plan_restart(world, 2)
    world.configure(lables=None)
    world.run(plan_restart(world))
    assert [each[-1] for each in world.restarts] == list("1231")
    assert set(world.in_use.values()) == {FIRST}


@pytest.mark.slow
def test_one_node_on_a_shared_host_keeps_its_machine_label(monkeypatch):
    world = World(monkeypatch, NODES + SECOND_NODES)
    world.configure(5, labels="zone=a")
    assert world.restarts == ["comity-6380 on host2"]
    assert f'{FIRST}labels = "zone=a,machine=host2"\n' in world.in_use.values()


@pytest.mark.slow
@pytest.mark.parametrize(
    "words", ["", "labels", "a..b=1", "tls=on tls=on", "engine=memory", "node=2", "node.x=1", "maxmemory=1gb"]
)
def test_bad_change_is_refused(monkeypatch, words):
    with pytest.raises(CommandError) as caught:
        plan_configure(World(monkeypatch), parse_changes(words.split(), ()))
    assert caught.value.exit_code == 2


def test_values_need_no_quotes():
    words = "sentinel_master=7", "cluster_port=7", "memory_bytes=1gb", "protocol=['a']", "x=1\nnode=2"
    assert list(parse_changes(words, ["tls"]).values()) == [None, "7", 7, "1gb", ["a"], "1\nnode=2"]


@pytest.mark.parametrize("value", [None, True, 'x"\n', [1.5], {"x": {"y": 1}}])
@pytest.mark.parametrize(
    "table", ["t.a = 1\nt.b = 2", "t = {a = 1, b = 2}", "[t]\na = [\n1]\nb = 2\n[u]\na = 1", "[t]\nb = 2"]
)
def test_edit_changes_one_value_and_keeps_the_comments(table, value):
    text = f"# t.a = 5\na = '''\n[t]\n''' # Why\n{table}"
    result = edited(text, {"t.a": value, "new": 1})
    wanted = {"b": 2} if value is None else {"a": value, "b": 2}
    assert tomllib.loads(result) == tomllib.loads(text) | {"t": wanted, "new": 1}
    assert result.startswith(text.removesuffix(table))


@pytest.mark.slow
def test_check_accepts_only_the_key_that_opens_the_data(tmp_path):
    for name in ("aa", "bb"):
        (tmp_path / name).write_text(name * 32)
    DataKeys(str(tmp_path), f"file:{tmp_path}/aa", created=True)
    assert not error_in(f"encryption_key = 'file:{tmp_path}/aa'", tmp_path)
    assert "does not decrypt" in error_in(f"encryption_key = 'file:{tmp_path}/bb'", tmp_path)
    assert "in place" in error_in("", tmp_path)


def test_earlier_unit_gets_the_start_check_once():
    unit = node_unit(Instance(1, 2).service)
    earlier = unit[: unit.index("# Fail the start")] + unit[unit.index("StateDirectory=") :]
    assert with_start_check(earlier) == with_start_check(unit) == unit
