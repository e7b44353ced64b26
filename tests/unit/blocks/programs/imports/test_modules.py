"""Processes that are started by name, and have their own modules."""

import asyncio
import builtins
import gc
import importlib
import io
import logging
import os
import socket
import subprocess
import sys
import textwrap
import time
import warnings

import pytest
import redis

from comity.blocks import SimulatedCluster


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Write the module `service`, and run a program."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)

    def run(source, main):
        (tmp_path / "service.py").write_text(textwrap.dedent(source))
        importlib.invalidate_caches()
        cluster = SimulatedCluster(1)
        return cluster.run_async(main(cluster))

    yield run
    sys.modules.pop("service", None)


COUNTER = """
    import asyncio, time
    calls = []

    def plain(seen):
        calls.append(1)
        time.sleep(1)
        import service
        seen.append(len(service.calls))

    async def on_loop(seen):
        calls.append(1)
        time.sleep(0.1)  # The other processes run inside this call.
        import service
        await asyncio.sleep(1)
        seen.append(len(service.calls))
"""


@pytest.mark.parametrize("function", ["plain", "on_loop"])
def test_each_life_has_its_own_variables_and_shares_its_arguments(run, function):
    async def main(cluster):
        seen = []
        one, two = (cluster.start(f"service:{function}", seen) for _ in range(2))
        await asyncio.sleep(0.5)
        one.restart()
        await one, await two
        return seen

    assert run(COUNTER, main) == [1, 1]
    assert "service" not in sys.modules


def test_callables_that_change_a_module_fail_unless_the_test_shares_it(run):
    async def main(cluster, **options):
        plain = importlib.import_module("service").plain
        for each in [cluster.start(plain, [], **options) for _ in range(2)]:
            await each

    with pytest.raises(RuntimeError, match=r"service\.calls changed"):
        run(COUNTER, main)
    run(COUNTER, lambda cluster: main(cluster, share=["service"]))


def test_imports_are_simulated_and_survive_a_kill_and_each_other(run):
    source = """
        import time, uuid
        time.sleep(1)
        BOOT = uuid.uuid4(), time.time()
        def boot(): return BOOT
    """

    async def main(cluster):
        one, two = cluster.start("service:boot"), cluster.start("service:boot")
        await asyncio.sleep(0.5)
        one.restart()
        return await one, await two

    first, second = run(source, main)
    assert first[0] != second[0]
    assert first[1] - second[1] == pytest.approx(0.5, abs=0.01)
    assert run(source, main) == (first, second)


def test_pickles_cross_processes_and_errors_of_redis_keep_their_class(run):
    source = """
        import dataclasses, pickle, comity, redis
        @dataclasses.dataclass
        class Order:
            n: int
        def put(url): comity.Client.from_url(url).set("k", pickle.dumps(Order(1)))
        def take(url):
            store = comity.Client.from_url(url)
            assert pickle.loads(store.get("k")) == Order(1)
            try:
                store.incr("k")
            except redis.ResponseError as error:
                return error
    """

    async def main(cluster):
        await cluster.start("service:put", cluster.url())
        return await cluster.start("service:take", cluster.url())

    assert isinstance(run(source, main), redis.ResponseError)


def test_command_has_its_own_globals_and_a_kill_skips_exit_calls_and_finalizers(run, tmp_path):
    source = """
        import atexit, logging, os, pathlib, sys, time
        class Kept:
            def __del__(self): pathlib.Path("finalized").touch()
        kept = Kept()
        atexit.register(pathlib.Path(sys.argv[1]).write_text, os.environ["WHO"] + __name__)
        os.environ["LEAK"], sys.stdout = "1", None
        logging.disable()
        time.sleep(1)
    """

    async def main(cluster):
        ends = cluster.start(["python", "-m", "service", "ends"], env={"WHO": "a"})
        killed = cluster.start(["python", "service.py", "killed"], env={"WHO": "b"})
        await asyncio.sleep(0.5)
        assert sys.stdout is not None
        assert not {"LEAK", "WHO"} & os.environ.keys()
        killed.kill()
        await ends

    run(source, main)
    gc.collect()
    assert (tmp_path / "ends").read_text() == "a__main__"
    assert not (tmp_path / "killed").exists()
    assert not (tmp_path / "finalized").exists()


@pytest.mark.parametrize(
    "what",
    [
        "service",
        "service.py",
        "python3 -u -m service",
        (sys.executable, "service.py"),
        "python -c 'import service'",
    ],
)
def test_each_way_to_name_a_module_runs_it_with_its_arguments(run, tmp_path, what):
    async def main(cluster):
        await cluster.start(what, tmp_path / "a b")

    run("import pathlib, sys; pathlib.Path(sys.argv[1]).touch()", main)
    assert (tmp_path / "a b").exists()


@pytest.mark.parametrize(
    ("what", "options", "message"),
    [
        ([], {}, "no command or module"),
        ("no-such-command", {}, "no-such-command' cannot be simulated"),
        ("time service", {}, "no command or module"),
        ("python -O service.py", {}, "python -O cannot be simulated"),
        ("python absent.py", {}, "no file .* cwd"),
        ("service && service", {}, "a shell cannot be simulated"),
        ("A=1 service", {}, "a shell cannot be simulated"),
        ("service", {"cwd": "absent"}, "cwd must be a directory"),
        ("service", {"env": {"PORT": 80}}, "PORT.* must be a string"),
        (["service", 80], {}, "must be a string"),
        (print, {"env": {}}, "started by name"),
    ],
)
def test_what_does_not_start_python_code_is_refused(run, what, options, message):
    async def main(cluster):
        cluster.start(what, **options)

    with pytest.raises((ValueError, TypeError), match=message):
        run("", main)


def test_directory_time_zone_timeout_and_warnings_belong_to_one_life(run, tmp_path):
    source = """
        import os, socket, time, warnings
        def view():
            return os.getcwd(), time.localtime(0).tm_hour, socket.getdefaulttimeout(), len(warnings.filters)
        def change(seen):
            seen.append(view())
            os.chdir("..")
            os.environ["TZ"] = "XXX-5"
            time.tzset()
            socket.setdefaulttimeout(7)
            warnings.filterwarnings("ignore", "nothing")
            time.sleep(1)
            seen.append(view())
    """

    def view():
        return os.getcwd(), time.localtime(0).tm_hour, socket.getdefaulttimeout(), len(warnings.filters)

    async def main(cluster):
        before, seen = view(), []
        process = cluster.start("service:change", seen, cwd=tmp_path / "home", env={"TZ": "XXX-3"})
        await asyncio.sleep(0.5)
        assert view() == before
        process.restart()
        await process
        first = str(tmp_path / "home"), 3, None, before[3]
        assert seen == [first, first, (str(tmp_path), 5, 7, before[3] + 1)]

    (tmp_path / "home").mkdir()
    run(source, main)


def test_sets_and_printed_addresses_are_the_same_in_each_run(run):
    source = """
        import threading
        class Job: pass
        jobs = [Job() for _ in range(50)]
        waiting = set(jobs)
        def look():
            later = set()
            later.update(jobs[::-1])
            assert list(waiting) == jobs == list(later)[::-1]
            assert isinstance({1}, set) and set.union(*[{1}, {2}]) == {1, 2} and set[int].__origin__ is set
            return id(Job), Job, f"{id(Job):x} {id(look):x} {id(Job):x} {threading.get_ident():x}"
    """

    async def main(cluster):
        return await cluster.start("service:look")

    address, owner, text = run(source, main)
    assert (address, text) == (id(owner), "1 2 1 3")


@pytest.mark.parametrize(
    "definition", ["set = str", "from names import *", "def f():\n global set\n set = str\nf()"]
)
def test_module_keeps_its_own_meaning_of_set(run, tmp_path, definition):
    async def main(cluster):
        return await cluster.start("service:look")

    (tmp_path / "names.py").write_text("set = str")
    assert run(f"{definition}\ndef look(): return set(12)", main) == "12"


@pytest.mark.parametrize(
    ("call", "message"),
    [
        ("import subprocess; subprocess.run(['true'])", r"subprocess.Popen cannot be .*cluster.start.*true"),
        ("import os; os.execv('absent', ['absent'])", "os.execv cannot be simulated"),
        ("import eventlet.patcher; eventlet.patcher.monkey_patch()", "monkey_patch cannot be .* use threads"),
    ],
)
def test_call_that_would_leave_the_process_is_refused(run, tmp_path, call, message):
    async def main(cluster):
        await cluster.start("service")

    (tmp_path / "eventlet").mkdir()
    (tmp_path / "eventlet/patcher.py").write_text("def monkey_patch(): pass")
    with pytest.raises(RuntimeError, match=message):
        run(call, main)


SUPERVISED = """
    import sys, time
    def work(lives, error):
        lives.append(time.monotonic())
        time.sleep(1)
        if len(lives) < 3:
            raise error
        time.sleep(100)
"""


async def supervise(cluster, error, *, has_fault):
    process = cluster.start("service:work", lives := [], error, restart=True)
    if has_fault:
        process.cut_off(1)
    await asyncio.sleep(10)
    process.terminate()
    await process
    return [round(each - lives[0]) for each in lives]


@pytest.mark.parametrize("error", [ConnectionError, SystemExit(1), SystemExit(0)])
def test_process_with_restart_starts_again_after_a_fault_until_it_is_terminated(run, error):
    assert run(SUPERVISED, lambda cluster: supervise(cluster, error, has_fault=True)) == [0, 2, 4]


@pytest.mark.parametrize(
    ("error", "has_fault"), [(ConnectionError, False), (AssertionError, True), (ImportError, True)]
)
def test_restart_hides_no_error_that_a_fault_cannot_explain(run, error, has_fault):
    with pytest.raises(error):
        run(SUPERVISED, lambda cluster: supervise(cluster, error, has_fault=has_fault))


@pytest.mark.parametrize("call", ["kill(pid, 15)", "kill(-pid, 15)", "killpg(pid, 15)"])
@pytest.mark.parametrize("is_named", [True, False])
def test_signal_for_a_real_process_is_refused(run, call, is_named):
    async def main(cluster):
        send = "service:send" if is_named else importlib.import_module("service").send
        await cluster.start(send, bystander.pid)

    with (
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as bystander,
        pytest.raises(RuntimeError, match="outside its family cannot be simulated"),
    ):
        run(f"import os\ndef send(pid): os.{call}", main)
    assert bystander.returncode == 0


def test_settings_of_the_interpreter_return_after_the_run(run):
    source = """
        import gc, os, sys
        def change():
            os.umask(0o277)
            sys.setrecursionlimit(sys.getrecursionlimit() + 1)
            gc.set_threshold(12345)
            sys.unraisablehook, sys.dont_write_bytecode = print, not sys.dont_write_bytecode
    """

    def view():
        os.umask(mask := os.umask(0o077))
        return mask, sys.getrecursionlimit(), gc.get_threshold(), sys.unraisablehook, sys.dont_write_bytecode

    async def main(cluster):
        await cluster.start("service:change")

    before = view()
    run(source, main)
    assert view() == before


@pytest.mark.parametrize("call", ["setuid(os.getuid())", "setgid(os.getgid())"])
def test_change_of_user_is_refused_since_it_would_be_the_tests_too(run, call):
    async def main(cluster):
        await cluster.start("service:drop")

    with pytest.raises(RuntimeError, match="cannot be simulated; leave out options like --uid"):
        run(f"import os\ndef drop(): os.{call}", main)


def test_changes_to_builtins_belong_to_one_life(run):
    source = """
        import builtins, time
        def change():
            assert not hasattr(builtins, "translate")
            builtins.translate = builtins.license = str.upper
            time.sleep(1)
            return translate("a") + license("b")
    """

    async def main(cluster):
        process = cluster.start("service:change")
        await asyncio.sleep(0.5)
        assert vars(builtins).get("license") is not str.upper
        process.restart()
        return await process

    assert run(source, main) == "AB"
    assert not hasattr(builtins, "translate")


@pytest.mark.parametrize(
    "closing",
    [
        "sys.stdout.close()",
        "with sys.stdout: pass",
        "io.TextIOWrapper(sys.stdout.buffer).close()",
        "io.TextIOWrapper(sys.stdout.detach()).close()",
    ],
)
def test_process_closes_only_its_own_output(run, monkeypatch, closing):
    async def main(cluster):
        for _ in range(2):
            await cluster.start("service")
        print("test", flush=True)

    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written := io.BytesIO()))
    run(f"import io, sys\nprint('process')\n{closing}", main)
    assert written.getvalue().split() == [b"process", b"process", b"test"]


@pytest.mark.parametrize("is_forked", [False, True])
def test_caplog_has_the_records_of_a_named_process(run, caplog, is_forked):
    source = """
        import logging, os
        def work(is_forked):
            if is_forked and os.fork():
                return os.wait()
            logging.basicConfig()
            logging.info("below its level")
            try:
                1 / 0
            except ZeroDivisionError:
                logging.getLogger("shop").exception("order %d is lost", 7, extra={"order": 7})
    """

    async def main(cluster):
        await cluster.start("service:work", is_forked)

    run(source, main)
    assert caplog.record_tuples == [("shop", logging.ERROR, "order 7 is lost")]
    assert caplog.records[0].order == 7
    assert "ZeroDivisionError" in caplog.text
