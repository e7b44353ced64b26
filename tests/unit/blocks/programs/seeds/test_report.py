"""The report of a failing seed: needed faults, last commands and the log."""

import asyncio
import logging
import re
import threading
import time
from contextlib import suppress

import pytest
import redis
import redis.asyncio

from comity import AsyncClient, Client
from comity.blocks.programs.core.selection import parse_labels
from comity.blocks.programs.seeds.seeds import SeededTest


def report_of(program, seeds=(1,), only=None, nodes=1, may_repeat=lambda _: True, **options):
    """Return the error of an asynchronous test, and its note."""
    test = SeededTest(
        lambda cluster: cluster.run_async(program(cluster)),
        nodes,
        failures=(Exception,),
        command=lambda seed, faults: f"seed {seed}, faults {faults and ','.join(faults)}",
        may_repeat=may_repeat,
        **options,
    )
    with pytest.raises(Exception) as caught:  # noqa: PT011
        test.run(seeds, only)
    return caught.value, caught.value.__notes__[-1]


def timed(note):
    """Return the lines that have a time, without any times."""
    note = re.sub(r"\(at [\d.]+ s\)", "", note)
    return [" ".join(line.split()) for line in re.findall(r"(?m)^ +\d+\.\d{3} s  (.*)", note)]


def starting(kind, cluster):
    return [fault for _, fault in cluster.faults() if fault.startswith(kind)]


async def strike_sleeper(cluster):
    cluster.start(asyncio.sleep, 100, name="sleeper")
    await cluster.inject_faults(12, kinds=["kill", "cut-off"])


async def dies_twice(cluster):
    await strike_sleeper(cluster)
    assert len(starting("kill", cluster)) < 2


# -- faults


def test_shrinking_keeps_the_needed_faults_and_their_labels_repeat_that_run():
    _, whole = report_of(dies_twice, shrink_s=0)
    _, small = report_of(dies_twice)
    assert len(timed(whole)) > 3
    assert [fault.split()[0] for fault in timed(small)] == ["kill", "kill", "heal"]
    assert set(small.splitlines()[1:4]) < set(whole.splitlines())
    assert f"It needs 2 of the seed's {len(timed(whole)) - 1} injected faults" in small

    runs = []
    labels = parse_labels(small.rpartition("faults ")[2])
    _, again = report_of(lambda cluster: runs.append(1) or dies_twice(cluster), only=labels)
    assert (again.splitlines()[:4], runs) == (small.splitlines()[:4], [1])


def test_faults_strike_only_the_process_that_is_given_by_name():
    async def program(cluster):
        for name in ("bank", "spared"):
            cluster.start(asyncio.sleep, 100, name=name)
        await cluster.inject_faults(8, kinds=["kill"], processes=["bank"])
        await cluster.inject_faults(1, processes=["bnak"])

    error, note = report_of(program, shrink_s=0)
    assert "or their names, not ['bnak']" in str(error)
    assert "kill bank" in note
    assert "spared" not in note


def test_shrinking_singles_out_one_lost_reply_and_shows_its_command():
    async def count(url):
        async with redis.asyncio.from_url(url) as store:
            for _ in range(100):
                while True:
                    with suppress(redis.ConnectionError):
                        await store.incr("n")
                        break
                await asyncio.sleep(0.03)

    async def program(cluster):
        counter = cluster.start(count, cluster.url(), name="counter")
        await cluster.inject_faults(2, kinds=["lost-reply"])
        await counter
        assert cluster.execute(1, "GET", "n") == b"100"

    error, note = report_of(program, seeds=range(1, 10))
    assert "b'101'" in str(error)
    assert re.search(r"It needs 1 of the seed's \d+", note)
    assert timed(note)[0].startswith("lose a reply from node1 to counter")
    assert timed(note)[2:] == [
        "counter to node1: INCRBY n 1 -> no reply",
        *(f"counter to node1: INCRBY n 1 -> {n}" for n in range(82, 102)),
        "main to node1: GET n -> 101",
    ]


@pytest.mark.parametrize("otherwise", ["assertion", "skip", "hang"])
def test_shrinking_rejects_a_run_that_fails_in_another_way(otherwise):
    async def program(cluster):
        await dies_twice(cluster)
        if otherwise == "skip":
            pytest.skip()
        while otherwise == "hang":
            await asyncio.sleep(0.1)
        assert cluster.now_s < 0

    error, note = report_of(program)
    assert "kill" in str(error)
    assert "failed, after 2 faults" in note


def test_failure_without_need_of_faults_keeps_only_the_manual_ones():
    async def program(cluster):
        await strike_sleeper(cluster)
        cluster.crash(1)
        raise KeyError

    _, note = report_of(program)
    assert timed(note) == ["heal", "crash node 1"]
    assert "also fails without" in note


def test_shrinking_that_changes_the_message_also_shows_the_first_one():
    async def program(cluster):
        await strike_sleeper(cluster)
        raise AssertionError("killed" if starting("kill", cluster) else "never killed")

    error, note = report_of(program)
    assert str(error) == "never killed"
    assert "With all of them, it raised AssertionError: killed\n" in note


def test_further_runs_print_for_a_test_that_reads_its_output(pytester):
    pytester.makepyfile("""
        def test_prints(comity_simulation, capsys):
            print("hello")
            assert capsys.readouterr().out == "hello\\n"
            assert "seed 2," not in repr(comity_simulation)
    """)
    output = pytester.runpytest("--disable-plugin-autoload", "-p", "comity.pytest_plugin").stdout.str()
    assert "seed 2 failed" in output
    assert "A second run of this seed was the same." in output


def test_shrinking_that_runs_out_of_time_says_so():
    _, note = report_of(dies_twice, shrink_s=1e-9)
    assert re.search(r"ran out of time, with (\d+) of the seed's \1 ", note)
    assert note.endswith("faults None")


def test_alarm_during_a_further_run_leaves_the_first_failure():
    errors = [TimeoutError(), KeyError()]

    async def program(_):
        raise errors.pop()

    error, note = report_of(program, may_repeat=lambda error: not isinstance(error, TimeoutError))
    assert isinstance(error, KeyError)
    assert "time ran out" in note


def test_failure_that_does_not_repeat_is_not_shrunk():
    runs = []

    async def program(cluster):
        runs.append(1)
        await strike_sleeper(cluster)
        assert len(runs) > 1

    _, note = report_of(program)
    assert "DIFFERENT: it passed" in note
    assert len(runs) == 2


def test_state_that_a_failure_leaves_behind_is_not_taken_for_needless_faults():
    seen = set()

    async def program(cluster):
        await strike_sleeper(cluster)
        if "seed 2" in repr(cluster):
            seen.add("wrong")
        assert not seen

    _, note = report_of(program, seeds=(1, 2))
    assert "Seed 1 had passed, but FAILED" in note
    assert note.endswith("seed 2, faults None")


@pytest.mark.parametrize("text", ["", "1,", "0", "1.2.3", "all"])
def test_wrong_labels_are_rejected(text):
    with pytest.raises(ValueError, match="such as 2,5"):
        parse_labels(text)


# -- commands


def test_commands_of_a_pipeline_and_of_concurrent_tasks_get_their_own_replies():
    async def pipeline(url):
        async with redis.asyncio.from_url(url) as store:
            batch = store.pipeline(transaction=False).set("a", "x y\n" + "z" * 500_000).get("b").incr("a")
            await batch.execute(raise_on_error=False)

    async def tasks(url):
        store = AsyncClient.from_url(url)
        await asyncio.gather(*(store.incrby(f"k{n}", n) for n in range(20)))

    async def program(cluster):
        await cluster.start(pipeline, cluster.url(), name="one")
        await cluster.start(tasks, cluster.url(), name="two")
        raise KeyError

    lines = timed(report_of(program)[1])
    assert lines[:3] == [
        f'one to node1: SET a "x y\\n{"z" * 33}..." -> OK',
        "one to node1: GET b -> (nil)",
        "one to node1: INCRBY a 1 -> (error) ERR value is not an integer or out of range",
    ]
    assert len(lines) == 23
    assert all(re.fullmatch(r"two to node1 #\d+: INCRBY k(\d+) \1 -> \1", line) for line in lines[3:])


def test_race_within_one_process_shows_both_sides_with_their_connections():
    async def withdraw(store):
        async with store.client() as connection:
            await connection.get("ann")
            await asyncio.sleep(1)
            for command in ("MULTI", "DECR ann", "INCR bob", "EXEC"):
                await connection.execute_command(*command.split())

    async def program(cluster):
        store = redis.asyncio.from_url(cluster.url())
        await asyncio.gather(withdraw(store), withdraw(store))
        raise KeyError

    lines = timed(report_of(program)[1])
    for start in ("main to node1 #1: ", "main to node1 #2: "):
        names = [line.removeprefix(start).split()[0] for line in lines if line.startswith(start)]
        assert names == ["GET", "MULTI", "DECR", "INCR", "EXEC"]


def test_connections_are_numbered_if_only_a_reply_overlaps():
    async def program(cluster):
        store = redis.asyncio.from_url(cluster.url())
        await asyncio.gather(store.blpop("a", 1), store.blpop("a", 1))
        raise KeyError

    assert timed(report_of(program)[1]) == [f"main to node1 #{n}: BLPOP a 1 -> (nil)" for n in (1, 2)]


def test_busy_processes_displace_neither_a_quiet_one_nor_an_unanswered_command():
    async def busy(url):
        store = redis.asyncio.from_url(url)
        waiting = asyncio.create_task(redis.asyncio.from_url(url).blpop("never"))
        await asyncio.sleep(0.1)
        for _ in range(20):
            await store.ping()
        waiting.cancel()

    async def program(cluster):
        cluster.execute(1, "GET", "early")
        await asyncio.gather(*(cluster.start(busy, cluster.url()) for _ in range(4)))
        raise KeyError

    lines = timed(report_of(program)[1])
    assert len(lines) == 60
    assert lines[0] == "main to node1: GET early -> (nil)"
    assert sum(line.endswith("BLPOP never 0 -> no reply") for line in lines) == 4


@pytest.mark.parametrize("connect", [redis.from_url, Client.from_url])
def test_threads_with_blocking_sockets_show_their_commands_and_log(connect):
    def work(url):
        store = connect(url)
        store.set("a", 1)
        thread = threading.Thread(target=lambda: logging.getLogger("shop").error("%s", store.incr("a")))
        thread.start()
        thread.join()
        time.sleep(1)

    async def program(cluster):
        await cluster.start(work, cluster.url(), name="worker")
        raise KeyError

    _, note = report_of(program)
    assert "was the same" in note
    assert timed(note) == [
        "worker to node1: SET a 1 -> OK",
        "worker to node1: INCRBY a 1 -> 2",
        "worker ERROR shop: 2",
    ]


@pytest.mark.parametrize("protocol", [2, 3])
def test_published_messages_answer_no_command(protocol):
    async def listen(url):
        async with redis.asyncio.from_url(url, protocol=protocol).pubsub() as channel:
            await channel.subscribe("news")
            async for _ in channel.listen():
                pass

    async def program(cluster):
        cluster.start(listen, cluster.url(), name="reader")
        await asyncio.sleep(1)
        cluster.execute(1, "PUBLISH", "news", "hi")
        await asyncio.sleep(1)
        raise KeyError

    assert [line for line in timed(report_of(program)[1]) if line.startswith("reader")] == [
        "reader to node1: SUBSCRIBE news",
        "reader from node1: [subscribe, news, 1]",
        "reader from node1: [message, news, hi]",
    ]


@pytest.mark.parametrize(
    "command",
    [
        "auth hunter2",
        "HELLO 3 AUTH ann hunter2",
        "ACL SETUSER ann on >hunter2",
        "CONFIG SET requirepass hunter2",
        "CLIENT ONCE a 1 AUTH hunter2",
        "MIGRATE node1 6379 k 0 1 AUTH hunter2",
        "ECHO postgres://ann:hunter2@db/shop",
    ],
)
def test_commands_show_no_password(command):
    async def program(cluster):
        async with redis.asyncio.from_url(cluster.url()) as store:
            await store.execute_command(*command.split())
        raise KeyError

    _, note = report_of(program)
    assert "to node1" in note
    assert "hunter2" not in note


def test_http_shows_first_lines_and_other_protocols_nothing():
    async def answer(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 409 Conflict\r\nSet-Cookie: hunter2\r\n\r\n")
        writer.close()

    async def program(_):
        await asyncio.start_server(answer, port=80)
        for line in (b"POST /buy/@ann?token=hunter2 HTTP/1.1", b"PASS hunter2", b"*hunter2"):
            reader, writer = await asyncio.open_connection("main", 80)
            writer.write(line + b"\r\nAuthorization: hunter2\r\n\r\n")
            await reader.read()
        raise KeyError

    assert timed(report_of(program)[1]) == ["main to main: POST /buy/@ann?token=*** -> 409 Conflict"]


def test_cleaning_up_after_a_failure_adds_no_commands_or_lines():
    async def work(url):
        store = redis.asyncio.from_url(url)
        try:
            await store.get("cause")
            await asyncio.sleep(100)
        finally:
            for _ in range(10):
                print(await store.ping())

    async def program(cluster):
        cluster.start(work, cluster.url(), name="worker")
        await asyncio.sleep(1)
        raise KeyError

    _, note = report_of(program)
    assert timed(note) == ["worker to node1: GET cause -> (nil)"]
    assert "(10 lines from the cleanup" in note


def test_reply_has_its_time_if_a_later_command_overlaps_it():
    async def program(cluster):
        store = redis.asyncio.from_url(cluster.url())
        popping = asyncio.create_task(store.blpop("jobs", 0.05))
        await asyncio.sleep(0.03)
        await store.get("a")
        await popping
        raise KeyError

    assert re.search(
        r"BLPOP jobs 0.05 -> \(nil\)  \(at [\d.]+ s\)\n.* GET a -> \(nil\)\n", report_of(program)[1]
    )


# -- the log


def test_log_has_only_the_failing_run_with_process_and_time(capsys):
    times = []

    async def talk(cluster):
        print("half", end=" ")
        await asyncio.sleep(2)
        times.append(cluster.now_s)
        print("done")
        logging.getLogger("shop").warning("two\nlines")

    async def program(cluster):
        talker = cluster.start(talk, cluster, name="talker")
        await asyncio.sleep(1)
        print(seed := repr(cluster).split(", ")[1])
        await talker
        assert seed != "seed 2"

    handlers = list(logging.getLogger().handlers)
    _, note = report_of(program, seeds=(1, 2, 3))
    assert timed(note) == ["main seed 2", "talker half done", "talker WARNING shop: two", "talker lines"]
    assert f"{times[1]:.3f} s  talker  half done" in note
    assert capsys.readouterr().out.count("done") == 2
    assert logging.getLogger().handlers == handlers


def test_long_log_keeps_its_end():
    async def program(_):
        print(*range(1500), sep="\n")
        raise KeyError

    _, note = report_of(program)
    assert "(500 earlier lines are left out)" in note
    assert timed(note) == [f"main {n}" for n in range(500, 1500)]
