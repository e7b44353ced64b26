"""An operator who runs random tasks of `comity deploy`, and checks the deployment after each."""

import itertools
import random
import re
import shutil
import time
import zipfile
from subprocess import CompletedProcess

from tests.deployments import truth as checks
from tests.deployments.bad_hosts import HUNG, OFF, REINSTALLED, STATES, BadHost
from tests.deployments.load import Load
from tests.deployments.machines import BACKUP, NODE, certificate_in, comity
from tests.deployments.site import Killed, Site
from tests.deployments.truth import Gateway, Truth, call, check_keys, check_verdict, url_of

from comity.ops.deploy.host import HostUnreachableError
from comity.ops.deploy.programs import Release
from comity.ops.hosts import backup
from comity.ops.hosts.layout import BACKUP_SERVICE, NODE_SERVICE
from comity.ops.hosts.nodes import all_hosts
from comity.server.pki_dir import PkiDirectory
from comity.version import __version__

ADDRESSES = [f"192.0.2.{number}" for number in range(1, 8)]
WORKERS = [f"192.0.2.{number}" for number in range(11, 15)]
"""The hosts for gateways."""
STEPS = []


def step(method):
    STEPS.append(method.__name__)
    return method


class Interruption:
    """After `count` events, it kills the task, or ends the connection to one host for good."""

    def __init__(self, count, kills):
        self.count, self.kills, self.host = count, kills, ""

    def __call__(self, host, is_change):
        self.count -= is_change
        if self.count < 0:
            self.host = self.host or host
            if self.kills:
                raise Killed
            if host == self.host:
                raise HostUnreachableError(f"ssh {host} failed: connection closed")


class Life:
    """The shares say how many tasks are interrupted, and how many get an outdated copy of the secrets."""

    def __init__(self, root, seed, monkeypatch, interrupted_share=0.4, outdated_share=0.3):
        self.root, self.random, self.numbers = root, random.Random(seed), itertools.count(1)
        self.interrupted_share, self.outdated_share = interrupted_share, outdated_share
        self.site = Site(root, [*ADDRESSES, *WORKERS], seed, monkeypatch)
        self.machines, self.network = self.site.machines, self.site.network
        self.secrets, self.copies, self.wheel = root / "secrets", [], self._new_wheel()
        self.truth = Truth(ADDRESSES[:3], self._new_target(), Release.at(self.wheel).program)
        self.has_fork = False

    def run(self, steps):
        truth = self.truth
        try:
            self.task("install", *truth.hosts, "--package", self.wheel, "--backup", truth.target)
            self.check()
            for name in steps:
                print(f"== {name}")
                self.copies.append(self._copy(self.secrets))
                getattr(self, name)()
                self.check()
        finally:
            self.site.close()

    def check(self):
        """Compare everything with the truth, and write another key."""
        truth = self.truth
        check_verdict(
            truth, is_healthy=all(at.is_running or at.is_recorded for at in truth.gateways.values())
        )
        check_keys(truth.hosts, truth.keys)
        self._write()
        checks.check_nodes(truth, self.machines)
        checks.check_gateways(truth, self.machines)
        checks.check_fronts(truth, self.machines)
        self.check_description()

    def _write(self):
        truth, key = self.truth, f"key-{next(self.numbers)}"
        call(truth.hosts, "SET", key, "value")
        truth.keys.add(key)
        time.sleep(3)
        checks.check_backup(truth, self.machines)
        if truth.is_backup_wanted:
            truth.backed_up_keys = set(truth.keys)

    def check_description(self):
        assert backup.target_of(self.secrets) == self.truth.target, "wrong record: the backup's target"
        checks.check_description(self.truth, self.secrets, self.machines)

    # -- running tasks

    def deploy(self, secrets, *words, fault=None):
        self.site.fault = fault
        gateways = {at: self.network.nodes[at] for at in self.truth.gateways if at in self.network.nodes}
        try:
            done = comity("deploy", *words, "--secrets", secrets, "--yes", "--timeout", 30)
        except Killed:
            done = CompletedProcess(words, -9, "", "")
        finally:
            self.site.fault = None
        text = f"$ deploy {' '.join(map(str, words))} --secrets {secrets}\n{done.stdout}{done.stderr}"
        print(f"{text.replace(str(self.root), '')}exit code {done.returncode}")
        for address, process in gateways.items():
            is_announced = re.search(rf"(?m)^warning: gateway \d+ on {address} ", done.stdout)
            is_excused = words[0] == "uninstall" or done.returncode == -9  # A killed task's output is lost.
            assert process.is_alive or is_announced or is_excused, f"silent restart: {address}"
        time.sleep(1)
        return done

    def task(self, *words, first_time=(), may_refuse=False):
        """Run a task that must succeed, at the latest when it is repeated with the newest secrets. Return
        whether it has. `first_time` has the options that a repeat omits.
        """
        if self._is_outdated() and self._attempt(self._outdated_copy(), words, first_time, may_refuse=True):
            return True
        return self._attempt(self.secrets, words, first_time, may_refuse=may_refuse)

    def _is_outdated(self):
        return self.copies and self.random.random() < self.outdated_share

    def _outdated_copy(self):
        return self._copy(self.random.choice(self.copies))

    def _interruption(self):
        count = self.random.randrange(self.random.choice((8, 25, 70)))
        return Interruption(count, kills=self.random.random() < 0.5)

    def _attempt(self, secrets, words, first_time, *, may_refuse):
        fault = self._interruption() if self.random.random() < self.interrupted_share else None
        before, newest = self._services(), self._is_outdated() and self._copy(self.secrets)
        done = self.deploy(secrets, *words, *first_time, fault=fault)
        if fault and fault.host:
            assert done.returncode or fault.host in done.stdout, "silent omission: exit code 0"
            # Another machine finishes the task, or refuses because only the first knows what it has issued.
            if newest and done.returncode and words[0] != "restore":
                return self._finish_elsewhere(newest, secrets, words)
            done = self.deploy(secrets, *words, *(first_time if before == self._services() else ()))
        if done.returncode:
            assert may_refuse, f"failed task: {words[0]}: {done.stderr}"
            assert before == self._services(), f"late refusal: {words[0]}: {done.stderr}"
            return False
        self.secrets = secrets
        return True

    def _finish_elsewhere(self, other, first, words):
        before = self._services()
        self.secrets, done = other, self.deploy(other, *words)
        if done.returncode:
            assert "newest copy" in done.stderr, f"failed task: {words[0]}: {done.stderr}"
            assert before == self._services(), f"late refusal: {words[0]}: {done.stderr}"
            self.secrets, done = first, self.deploy(first, *words)
        assert not done.returncode, f"failed task: {words[0]}: {done.stderr}"
        return True

    def failing_task(self, *words):
        assert self.deploy(self.secrets, *words).returncode, f"false success: {words}"

    def _services(self):
        return [
            (each.read(NODE_SERVICE.settings), [one for one in each.processes.values() if one.is_alive])
            for each in self.machines.values()
        ]

    def _copy(self, secrets):
        return shutil.copytree(secrets, self.root / f"secrets-{next(self.numbers)}")

    def _new_target(self):
        return (self.root / f"backups-{next(self.numbers)}").as_uri()

    def _new_wheel(self):
        wheel = self.root / f"comity-{__version__}-{next(self.numbers)}-py3-none-any.whl"
        with zipfile.ZipFile(wheel, "w") as archive:
            archive.writestr(wheel.name, "")
        return wheel

    def _spare_hosts(self, count):
        return self.random.sample([each for each in ADDRESSES if each not in self.truth.hosts], count)

    def _member(self):
        return self.machines[self.random.choice(self.truth.hosts)]

    def _managed_hosts(self):
        gateways = (at for at, each in self.truth.gateways.items() if each.is_managed and each.is_running)
        return [*self.truth.hosts, *gateways]

    def _retire(self, machine):
        """Expect the host's node to leave, and return its ID."""
        self.truth.revoked.add(certificate_in(machine.path(NODE_SERVICE.secrets)).serial_number)
        self.truth.retired_ids.add(node := self.truth.ids.pop(machine.address))
        return node

    def _lose_data(self, machines, *, wipes):
        for machine in machines:
            machine.power_off()
            if wipes:
                machine.wipe()
            else:
                shutil.rmtree(machine.path(NODE_SERVICE.data))
                machine.path(NODE_SERVICE.data).mkdir(0o750)
        print(f"lost the {'hosts' if wipes else 'data of'} {[each.address for each in machines]}")
        for machine in machines:
            machine.boot()
        time.sleep(6)
        check_verdict(self.truth, is_healthy=False)

    # -- members

    @step
    def add(self):
        if len(self.truth.hosts) > 3:
            self.remove()
            self.check()
        (address,) = self._spare_hosts(1)
        self.task("add", address, "--package", self.wheel)
        self.truth.hosts.append(address)

    def _take_out(self, task, *words):
        machine = self._member()
        node = self._retire(machine)
        if self.random.random() < 0.4:
            self._lose_data([machine], wipes=True)
            self.network.hidden.add(machine.address)
        self.task(task, node, *words)
        self.network.hidden.clear()
        self.truth.hosts.remove(machine.address)
        self.truth.timeouts_s.pop(machine.address, None)

    def _grow_to_four(self):
        if len(self.truth.hosts) < 4:
            self.add()
            self.check()

    @step
    def remove(self):
        self._grow_to_four()
        self._take_out("remove")

    @step
    def remove_by_hand(self):
        self._grow_to_four()
        truth = self.truth
        address = next(each for each in reversed(truth.hosts) if BACKUP not in self.machines[each].enabled)
        truth.retired_ids.add(node := truth.ids.pop(address))
        done = comity("member", "remove", node, "--url", url_of(truth.hosts))
        assert not done.returncode, done
        time.sleep(3)
        self.machines[address].wipe()
        truth.hosts.remove(address)
        truth.timeouts_s.pop(address, None)
        self.install_again()

    @step
    def replace(self):
        (address,) = self._spare_hosts(1)
        self._take_out("replace", address, "--package", self.wheel)
        self.truth.hosts.append(address)

    @step
    def rebuild(self):
        node = self._retire(machine := self._member())
        self._lose_data([machine], wipes=self.random.random() < 0.6)
        self.task("rebuild", node, "--package", self.wheel)

    @step
    def add_unreachable_host(self):
        self.network.hidden.update(spare := self._spare_hosts(1))
        self.failing_task("add", *spare, "--package", self.wheel)
        self.network.hidden.clear()

    def _change_address(self, old, new):
        """Follow the manual."""
        machine = self.machines[old]
        node = machine.processes[NODE].id
        self._by_hand("certs", "issue", f"{node}={new}", "--secrets", self.secrets)
        machine.stop(NODE)
        self.machines[new].wipe()
        self.site.swap_addresses(old, new)
        for name in ("node.crt", "node.key"):
            machine.write(
                f"{NODE_SERVICE.secrets}/{name}", (self.secrets / f"node-{node}" / name).read_bytes()
            )
        machine.write(
            NODE_SERVICE.settings, machine.read(NODE_SERVICE.settings).replace(f"{old}:", f"{new}:").encode()
        )
        machine.start(NODE)
        time.sleep(3)
        self._by_hand(
            "member", "update", node, f"{new}:6479", f"{new}:6379", "--url", url_of(self.truth.hosts)
        )
        for records in (self.truth.ids, self.truth.timeouts_s, self.truth.gateways):
            if old in records:
                records[new] = records.pop(old)
        self.truth.hosts[:] = [new if each == old else each for each in self.truth.hosts]
        self._record_changes()

    def _by_hand(self, *words):
        done = comity(*words)
        assert not done.returncode, done
        return done.stdout + done.stderr

    def _record_changes(self):
        """Only the newest secrets know of a certificate that was issued by hand."""
        time.sleep(3)
        done = self.deploy(self.secrets, "renew")
        assert not done.returncode, f"failed task: renew: {done.stderr}"

    @step
    def change_address(self):
        self._change_address(self._member().address, *self._spare_hosts(1))

    # -- gateways

    def _spare_worker(self):
        return self.random.choice([each for each in WORKERS if each not in self.truth.gateways])

    def _gateway(self, *, must_run=False):
        """Return the address of a gateway, which is added if there is none."""
        while not (
            found := [at for at, each in self.truth.gateways.items() if each.is_running or not must_run]
        ):
            self.add_gateway()
        return self.random.choice(found)

    def _make_room_for_gateway(self):
        if len(self.truth.gateways) == len(WORKERS) - 1:
            self.remove_gateway()

    def _reinstall_worker(self, address):
        self.machines[address].wipe()
        self.site.switched_off.discard(address)

    def _install_gateway(self, address, *options, has_own_key=True):
        self.task("add", "--gateway", address, "--package", self.wheel, *options)
        node, before = self.network.nodes[address].id, self.truth.gateways.get(address)
        is_recorded = not before or before.id != node or before.is_recorded
        self.truth.gateways[address] = Gateway(node, has_own_key=has_own_key, is_recorded=is_recorded)

    @step
    def add_gateway(self):
        self._make_room_for_gateway()
        self._install_gateway(self._spare_worker(), *self.random.choice(((), ("--move-database-0",))))

    @step
    def add_learner_as_gateway(self, *, is_managed=True):
        """Set up a gateway without `comity deploy`: with an installer, or with `comity serve --gateway`."""
        self._make_room_for_gateway()
        address, truth = self._spare_worker(), self.truth
        node = 1 + max(each % 1000 for each in all_hosts(PkiDirectory(self.secrets)))
        self._by_hand("certs", "issue", f"{node}={address}", "--secrets", self.secrets)
        text = self._by_hand(
            "member", "add", node, f"{address}:6479", f"{address}:6379", "--url", url_of(truth.hosts)
        )
        machine = self.machines[address]
        machine.releases, machine.selected = {truth.program.removesuffix("/bin/comity")}, truth.program
        machine.install(
            self.secrets / f"node-{node}", join_token=re.search(r"--join-token ([\w.]+)", text)[1]
        )
        if not is_managed:
            machine.path(f"{NODE_SERVICE.secrets}/installed-id").unlink()
            time.sleep(3)
            machine.options = ["--gateway"]
            machine.systemctl("restart", NODE_SERVICE)
        truth.gateways[address] = Gateway(node, is_managed, has_own_key=False, is_recorded=not is_managed)
        self._record_changes()

    @step
    def start_gateway_by_hand(self):
        self.add_learner_as_gateway(is_managed=False)

    @step
    def stop_gateway(self):
        self.machines[address := self._gateway(must_run=True)].stop(NODE)
        self.truth.gateways[address].is_running = False

    @step
    def switch_off_gateway(self):
        self.machines[address := self._gateway(must_run=True)].power_off()
        self.site.switched_off.add(address)
        self.truth.gateways[address].is_running = False

    @step
    def wipe_gateway(self):
        self._reinstall_worker(address := self._gateway())
        self.truth.gateways[address].is_running = False
        self.truth.gateways[address].has_own_key = True

    @step
    def empty_gateway(self):
        (machine := self.machines[self._gateway(must_run=True)]).power_off()
        shutil.rmtree(machine.path(NODE_SERVICE.data))
        self.truth.gateways[machine.address].is_running = False

    @step
    def repair_gateways(self):
        self._gateway()
        self.site.switched_off.clear()
        for address, gateway in list(self.truth.gateways.items()):
            if not gateway.is_managed:
                self._reinstall_worker(address)
            self._install_gateway(address, has_own_key=gateway.has_own_key or not gateway.is_managed)
        self._upgrade_returned_gateways()

    def _upgrade_returned_gateways(self):
        if any(self.machines[each].selected != self.truth.program for each in self._managed_hosts()):
            self.task("upgrade", self.wheel)

    def _take_out_gateway(self, address, task, *words):
        gateway, machine = self.truth.gateways[address], self.machines[address]
        if machine.path(NODE_SERVICE.secrets).exists():
            self.truth.revoked.add(certificate_in(machine.path(NODE_SERVICE.secrets)).serial_number)
        self.task(task, gateway.id, *words)
        assert not (gateway.is_managed and machine.is_active(NODE)), f"false success: {task}"
        self.truth.retired_ids.add(self.truth.gateways.pop(address).id)
        self._reinstall_worker(address)

    @step
    def remove_gateway(self):
        self._take_out_gateway(self._gateway(), "remove")

    @step
    def replace_gateway(self):
        self._take_out_gateway(
            self._gateway(), "replace", new := self._spare_worker(), "--package", self.wheel
        )
        self.truth.gateways[new] = Gateway(self.network.nodes[new].id)

    @step
    def change_address_of_gateway(self):
        self._change_address(self._gateway(must_run=True), self._spare_worker())

    # -- settings, programs and keys

    @step
    def configure(self):
        timeout_s, hosts, options = 100 + next(self.numbers), self.truth.hosts, ()
        if self.random.random() < 0.5:
            hosts = [self._member().address]
            options = "--on", self.truth.ids[hosts[0]]
        self.task("configure", f"stop_timeout_s={timeout_s}", *options)
        self.truth.timeouts_s |= dict.fromkeys(hosts, timeout_s)

    @step
    def configure_wrongly(self):
        before = self._services()
        self.failing_task("configure", self.random.choice(("stop_timeuot_s=5", "stop_timeout_s=soon")))
        assert before == self._services(), "late refusal: configure"

    @step
    def configure_by_hand(self):
        for address in self.truth.hosts:
            machine, timeout_s = self.machines[address], 100 + next(self.numbers)
            text = re.sub(r"stop_timeout_s.*\n", "", machine.read(NODE_SERVICE.settings))
            machine.write(NODE_SERVICE.settings, f"stop_timeout_s = {timeout_s}\n{text}".encode())
            machine.systemctl("restart", NODE_SERVICE)
            time.sleep(1)
            self.truth.timeouts_s[address] = timeout_s
        self.task("renew")  # Any task takes note of the settings.

    @step
    def rotate_master_keys(self):
        path, key = f"{NODE_SERVICE.secrets}/master.key", f"{self.random.randbytes(32).hex()}\n".encode()
        for machine in map(self.machines.get, self.truth.hosts):
            self.truth.retired_master_keys.add(machine.read(path))
            machine.write("/run/new.key", key)
            words = f"--data={NODE_SERVICE.data}", f"--encryption-key=file:{path}", "--to=file:/run/new.key"
            done = comity("encryption-keys", "rotate", *map(machine.localized, words))
            assert not done.returncode, done
            machine.write(path, key)
            machine.systemctl("restart", NODE_SERVICE)
            time.sleep(1)
        self.task("renew")

    @step
    def restart(self):
        before = [self.network.nodes[each] for each in self._managed_hosts()]
        self.task("restart")
        assert not any(each.is_alive for each in before), "false success: restart"

    def _stop_under_load(self):
        """Stop the cluster while a client writes at each node. The backup must have what they were told."""
        truth, load = self.truth, Load(self.network, self.numbers)
        managed = self._managed_hosts()
        with load.running():
            self.task("stop")
        truth.keys |= load.acknowledged
        assert not any(self.machines[each].is_active(NODE) for each in managed), "false success: stop"
        assert not checks.running_backups(self.machines), "false success: stop"
        return load

    def _start_after(self, load):
        truth = self.truth
        self.task("start")
        truth.keys |= load.unanswered & set(call(truth.hosts, "KEYS", "key-*"))
        for address, gateway in truth.gateways.items():
            has_data = any(self.machines[address].path(NODE_SERVICE.data).glob("*"))
            gateway.is_running |= gateway.is_managed and has_data and address not in self.site.switched_off
        self._upgrade_returned_gateways()

    @step
    def stop_and_start(self):
        load = self._stop_under_load()
        for address in self.random.sample(self.truth.hosts, self.random.randrange(len(self.truth.hosts) + 1)):
            self.machines[address].power_off()
            self.machines[address].boot()
            self.truth.is_backup_wanted |= BACKUP in self.machines[address].enabled
        time.sleep(6)
        if self.random.random() < 0.5:
            self.task("stop")
        self._start_after(load)
        self.task("start")

    @step
    def stop_and_lose_all_data(self):
        load, truth = self._stop_under_load(), self.truth
        truth.backed_up_keys |= load.acknowledged
        self._lose_data([self.machines[each] for each in truth.hosts], wipes=False)
        self.failing_task("start")
        self._restore(names_hosts=False)
        truth.keys |= load.unanswered & set(call(truth.hosts, "KEYS", "key-*"))

    @step
    def stop_and_start_without_a_host(self):
        absent = self.random.choice(
            [at for at in self.truth.hosts if not self.machines[at].is_active(BACKUP)]
        )
        self.site.switched_off.add(absent)
        before = self._services()
        self.failing_task("stop")  # Its node still runs.
        assert before == self._services(), "late refusal: stop"
        self.machines[absent].power_off()
        time.sleep(3)
        load = self._stop_under_load()
        self.failing_task("start")
        assert load.acknowledged <= set(call(self.truth.hosts, "KEYS", "key-*")), "wrong data: start"
        self.site.switched_off.remove(absent)
        self._start_after(load)

    @step
    def stop_and_start_beside_a_bad_host(self):
        state, hosts = self.random.choice(STATES), self.truth.hosts
        if state in (OFF, REINSTALLED):  # These would take the backup along.
            hosts = [at for at in hosts if not self.machines[at].is_active(BACKUP)]
        bad = BadHost(self, self.random.choice(hosts), state)
        for task, exit_code in (("stop", 0), ("start", int(state != HUNG))):
            done = self.deploy(self.secrets, task)
            assert done.returncode == exit_code, f"failed task: {task}: {done.stderr}"
            if task == "stop" or exit_code:
                bad.check_advice(done)
        checks.check_backup(self.truth, self.machines)
        bad.follow_advice()
        self._start_after(Load(self.network, self.numbers))

    @step
    def stop_and_start_as_a_standby(self):
        call(self.truth.hosts, "COMITY.WRITES", "CLAIM", "token", primary := f"primary-{next(self.numbers)}")
        self.task("stop")
        self._start_after(Load(self.network, self.numbers))
        assert primary in call(self.truth.hosts, "COMITY.WRITES", "STATUS"), "no standby any more"
        call(self.truth.hosts, "COMITY.WRITES", "PROMOTE")

    @step
    def stop_with_a_broken_backup(self):
        (machine,) = (each for each in self.machines.values() if each.is_active(BACKUP))
        machine.stop(BACKUP)
        unit = machine.path(BACKUP_SERVICE.unit)
        hidden = unit.rename(unit.with_suffix(".aside"))
        self.failing_task("stop")
        call(self.truth.hosts, "DEL", "no-such-key")
        hidden.rename(unit)
        self.task("stop", "--skip-backup")
        self._start_after(Load(self.network, self.numbers))

    def turn_on_etcd(self):  # Not a `step`, so that a seed's steps do not depend on it.
        self.truth.etcd_port = self.random.choice((2379, 12379))
        self.task("install", "--etcd-port", self.truth.etcd_port)

    def turn_off_etcd(self):
        self.task("install", "--no-etcd")
        self.truth.etcd_port = 0

    @step
    def renew(self):
        folders = [self.machines[each].path(NODE_SERVICE.secrets) for each in self._managed_hosts()]
        before = set(map(certificate_in, folders))
        self.task("renew", "--within", 10_000)
        assert before.isdisjoint(map(certificate_in, folders)), "false success: renew"

    @step
    def upgrade(self):
        self.wheel = self._new_wheel()
        self.task("upgrade", self.wheel)
        self.truth.program = Release.at(self.wheel).program

    @step
    def upgrade_at_maxmemory(self):
        call(self.truth.hosts, "CONFIG", "SET", "maxmemory", "1")
        time.sleep(2)
        self.upgrade()
        check_verdict(self.truth, is_healthy=False)
        call(self.truth.hosts, "CONFIG", "SET", "maxmemory", "0")

    # -- the backup

    @step
    def install_again(self):
        self.task("install")
        self.truth.is_backup_wanted = True

    def _stop_backup(self):
        done = comity("backup", "stop", "--url", url_of(self.truth.hosts))
        assert not done.returncode, done
        time.sleep(4)
        self.truth.is_backup_wanted = False
        self.check()

    @step
    def change_target(self):
        self._stop_backup()
        self.task("install", "--backup", target := self._new_target())
        self.truth.target, self.truth.is_backup_wanted = target, True

    @step
    def change_to_unusable_target(self):
        self._stop_backup()
        earlier_clusters = self.truth.replaced_targets[-1:]
        self.failing_task(
            "install", "--backup", self.random.choice([f"{self.wheel.as_uri()}/x", *earlier_clusters])
        )
        self.check_description()
        self.install_again()

    @step
    def move_backup(self):
        machine = self._member()
        self.task("install", "--backup-host", machine.address)
        assert machine.is_active(BACKUP), "false success: --backup-host"

    @step
    def lose_backup_process(self):
        for machine in self.machines.values():
            machine.stop(BACKUP)
        check_verdict(self.truth, is_healthy=False)
        self.install_again()

    # -- restores

    def _restore(self, first_time=(), *, names_hosts=True):
        truth = self.truth
        words = "restore", *(truth.hosts if names_hosts else ()), "--package", self.wheel
        may_need_again = bool(truth.replaced_targets) and not first_time
        if not self.task(*words, first_time=first_time, may_refuse=self.has_fork or may_need_again):
            source = ("--from", truth.target) if self.has_fork else ()
            self.task(*words, *source, first_time=["--again"])
        self.truth.replaced_targets.append(truth.target)
        truth.keys, truth.target, truth.ids = set(truth.backed_up_keys), None, {}
        truth.retired_ids.clear()  # It is a new cluster.
        former, truth.gateways = truth.gateways, {}
        for address, gateway in former.items():
            if gateway.is_managed and gateway.is_running:
                self._install_gateway(address)
            else:
                self._reinstall_worker(address)

    @step
    def restore(self):
        self._restore(["--again"], names_hosts=False)

    @step
    def lose_all_data(self):
        self._lose_data([self.machines[each] for each in self.truth.hosts], wipes=False)
        self._restore(names_hosts=False)

    @step
    def lose_all_hosts(self):
        self._lose_data([self.machines[each] for each in self.truth.hosts], wipes=True)
        self._restore()

    @step
    def restore_on_other_hosts(self):
        truth, spare = self.truth, self._spare_hosts(2)
        self._lose_data([self.machines[each] for each in truth.hosts[1:]], wipes=True)
        self.network.hidden.update(truth.hosts[1:])
        for address in truth.hosts[1:]:
            truth.timeouts_s.pop(address, None)
        truth.hosts[1:] = spare
        self._restore()
        self.network.hidden.clear()

    @step
    def lose_all_hosts_during_a_change_of_target(self):
        self._stop_backup()
        self._lose_all_hosts_during("install", "--backup", self._new_target())

    @step
    def lose_all_hosts_during_a_restore(self):
        self.truth.replaced_targets.append(self.truth.target)
        options = ("--backup", self._new_target()) if self.random.random() < 0.6 else ()
        self._lose_all_hosts_during("restore", "--again", "--from", self.truth.target, *options)

    def _lose_all_hosts_during(self, *words):
        """Kill a task as soon as its new backup runs, which then gets a further key."""
        truth = self.truth

        def kill(*_):
            if set(checks.running_backups(self.machines)) - {truth.target}:
                raise Killed

        assert self.deploy(self.secrets, *words, fault=kill).returncode == -9
        truth.target, truth.is_backup_wanted = None, True
        self._write()
        truth.unseen_targets.add(truth.target)
        self.has_fork = True  # It may ask which backup is meant.
        self._lose_data([self.machines[each] for each in truth.hosts], wipes=True)
        self._restore(["--again"])

    @step
    def restore_from_nowhere(self):
        self.failing_task("restore", "--from", self._new_target(), "--backup-host", self._member().address)

    @step
    def practise_in_place(self):
        before = self._services()
        if not self.task("restore", "--practice", may_refuse=self.has_fork):
            self.task("restore", "--practice", "--from", self.truth.target)
        assert before == self._services(), "harmful practice"

    @step
    def practise_restore(self):
        """Restore a copy of the secrets on spare hosts, from a machine that cannot reach the cluster."""
        truth, spare = self.truth, self._spare_hosts(self.random.choice((1, 3)))
        self.network.hidden.update(truth.hosts, truth.gateways)
        words = "restore", *spare, "--package", self.wheel, "--from", truth.target, "--again"
        done = self.deploy(self._copy(self.secrets), *words)
        assert not done.returncode, f"failed task: practice: {done.stderr}"
        self.network.hidden.clear()
        check_keys(spare, truth.backed_up_keys)
        call(spare, "SET", "key-of-the-practice", "value")
        time.sleep(3)
        for address in spare:
            self.machines[address].wipe()
        self.has_fork = True
