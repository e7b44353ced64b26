"""Three simulated processes that call their copies of an account, and what each call may be answered."""

import itertools
import math
from contextlib import contextmanager
from copy import deepcopy
from types import ModuleType

from tests.support.format_1_objects import copy_of
from tests.support.lives.oracle import Oracle, Write, contents, entries
from tests.support.lives.program import KINDS, RECORDS

from comity import NotDoneError, UnknownOutcomeError
from comity.blocks import CopyStoppedError

SLOTS = (0, 1, 2)
SILENCE_S = 15
"""After this long, the others no longer wait for a copy."""
PROGRESS_S = 25
"""Covers 5 s until a dead copy is asked, its silence, and a snapshot."""
TIMEOUT_S = 60


class Process:
    """A module of its own, and the copy that it creates."""

    def __init__(self, release, client, import_s, meanwhile, **options):
        self.release, self.module = release, {"__name__": "bank", "machine": ModuleType("machine")}
        self.module["machine"].strike = self._strike
        self.is_struck = False
        """Whether it has run a call that no copy survives."""
        self.may_stop = bool(release.fault) or release.balance != "balance"
        self.interruptions = 0
        self.counts_until_s = math.inf
        """Until when the others may take it for a live copy."""
        self.held = None
        """While it is paused, the events that wait for it."""
        exec(release.top(), self.module)
        if not import_s:
            exec(release.bottom(), self.module)
        if renamed := {kind: self.type(kind) for kind in KINDS if kind in release.renamed}:
            options["types"] = renamed
        self.copy = copy_of(self.type("Account"), client, "account", timeout_s=TIMEOUT_S, **options)
        self._deliver, self.copy._driver._resume = self.copy._driver._resume, self._hold_or_deliver
        if import_s:
            client.cluster.run(import_s)
            if meanwhile:
                meanwhile()
            exec(release.bottom(), self.module)

    def type(self, kind):
        return self.module[self.release.name_of(kind)]

    def pause(self):
        self.held = []
        self.interruptions += 1

    def resume(self):
        held, self.held = self.held, None
        for event in held:
            self._deliver(*event)

    @contextmanager
    def report_held(self):
        """Let the copy run its next batch, and hold up its report."""
        driver, held = self.copy._driver, []
        send, log = driver._send, driver.copy._log

        def hold_or_send(command):
            if log.replica.is_tentative:
                held.append(command)
            else:
                send(command)

        driver._send = hold_or_send
        driver._simulation.run_until(lambda: held)
        yield
        driver._send = send
        send(*held)

    def _strike(self, ending):
        """To the others, a process that was killed and one that loops for ever are equally silent."""
        self.is_struck = self.may_stop = True
        if ending == "silence":
            self.copy._driver._send = lambda _: None
        raise MemoryError

    def _hold_or_deliver(self, *event):
        if self.held is None:
            self._deliver(*event)
        else:
            self.held.append(event)


class Fleet:
    def __init__(self, cluster, nodes, rng):
        self.cluster, self.nodes, self.rng = cluster, nodes, rng
        self.oracle = Oracle()
        self.running, self.started = {}, []
        self.options = {}
        """Arguments for each new copy."""
        self.fees = {0}
        """The rules that may decide a deposit. If there are none, no deposit is made."""
        self.unused = frozenset()
        """Features that no call uses, so that they can be rolled back."""
        self.diary = []
        self._numbers = itertools.count()
        self._pending, self._failures = set(), []

    def note(self, text):
        self.diary.append(f"{self.cluster.now_s:8.3f} {text}")

    def start(self, slot, release, meanwhile=None):
        """Start a process. `meanwhile` runs when it has created its copy, and is still importing."""
        import_s = 0.1 if meanwhile else self.rng.choice((0, 0, 0, 0.1))
        self.note(f"start {slot}, importing for {import_s} s: {release}")
        client = self.cluster.client(1 + slot % self.nodes)
        process = Process(release, client, import_s, meanwhile, **self.options)
        self.running[slot] = process
        self.started.append(process)
        return process

    def stop(self, slot, how):
        """End a process with "close" or "abort"."""
        self.note(f"{how} {slot}")
        process = self.running.pop(slot)
        process.interruptions += 1
        getattr(process.copy, how)()
        is_clean = how == "close" and not process.may_stop
        process.counts_until_s = self.cluster.now_s + (0 if is_clean else 2 * SILENCE_S)

    @contextmanager
    def paused(self, slots):
        self.note(f"pause {slots}")
        for slot in slots:
            self.running[slot].pause()
        yield
        self.note(f"resume {slots}")
        for slot in slots:
            self.running[slot].resume()

    def load(self, rounds=2):
        """Make random calls, and leave the last ones in flight."""
        for remaining in reversed(range(rounds)):
            for slot, process in self.running.items():
                if process.held is None and self.rng.random() < 0.7:
                    self.call(slot, self._random_method(process.release))
            self.cluster.run(
                self.rng.choice((0.01, 0.05, 0.3)) if remaining else self.rng.uniform(0.001, 0.008)
            )

    def settle(self):
        """Wait for the calls of all processes that are not paused, and report any wrong answer."""
        self.cluster.run_until(
            lambda: self._failures or all(each.held is not None for _, each in self._pending), 2 * TIMEOUT_S
        )
        if self._failures:
            raise self._failures[0]

    def call_everywhere(self, method):
        for slot, process in self.running.items():
            if process.held is None:
                self.call(slot, method)
        self.settle()

    def require_progress(self):
        """Every process must complete a write in time. One that has refused calls may not do so again."""
        deadline_s = self.cluster.now_s + PROGRESS_S
        for slot in self.running:
            while self.call(slot, "deposit").exception() and self.cluster.now_s < deadline_s:
                self.settle()
                self.cluster.run(1)
        self.settle()
        assert self.cluster.now_s < deadline_s, f"a correct copy does not serve within {PROGRESS_S} s"
        for process in self.running.values():
            process.may_stop = False

    def _random_method(self, release):
        methods = ["withdraw", "keep", "keep", "tag", "audit"]
        if "format" not in self.options:  # Format 1 tells a shared constant from its equals.
            methods.append("subscribe")
        if self.fees:
            methods += ["deposit", "deposit"]
        if release.bonuses:
            methods.append(f"bonus{release.bonuses - 1}")
        return self.rng.choice(methods)

    def use(self, slot, feature):
        """Make a call that needs a feature."""
        if feature in KINDS:
            self.call(slot, "keep", feature, is_new=True)
        elif feature != "Account":
            self.call(slot, feature, is_new=True)

    def call(self, slot, method, kind=None, *, is_new=None):
        process, number = self.running[slot], next(self._numbers)
        kind = kind or (self.rng.choice(KINDS) if method == "keep" else method)
        if is_new is None:
            usable = process.release.features() - self.unused
            is_new = kind in usable and ("bonus" in kind or self.rng.random() < 0.5)
        arguments, write = self._arguments(process, method, number, kind, is_new)
        self.oracle.writes[number] = write
        earlier, began_s, interruptions = self.oracle.history, self.cluster.now_s, process.interruptions

        def check(future):
            error = future.exception(0)
            outcome = "done" if error is None else f"{type(error).__name__}: {error}"[:400]
            self.note(f"  call {number} at {slot} from {began_s:.3f}, {method}{arguments[1:]}: {outcome}")
            write.is_refused = error is not None and not isinstance(error, UnknownOutcomeError)
            if error is None:
                self._check_result(process, method, number, future.result(0), earlier)
            elif isinstance(error, OverflowError):
                write.is_refused = method != "stumble"  # Its changes before the exception stay.
                self.oracle.saw(error.args[0], earlier)
            elif isinstance(error, NameError):
                assert process.release.fault, f"a correct copy raised {outcome}"
            elif not (isinstance(error, NotDoneError) and is_new and self._is_lacking(kind, began_s)):
                expected = [UnknownOutcomeError] if process.interruptions > interruptions else []
                if process.may_stop or process not in self.running.values():
                    expected = [UnknownOutcomeError, CopyStoppedError]
                assert isinstance(error, tuple(expected)), f"a correct copy does not serve: {outcome}"

        def complete(future):
            self._pending.remove((number, process))
            try:
                check(future)
            except Exception as failure:  # noqa: BLE001  # A future would only log it.
                self._failures.append(failure)

        self._pending.add((number, process))
        future = process.copy.submit(getattr(process.type("Account"), method), *arguments)
        future.add_done_callback(complete)
        return future

    def _arguments(self, process, method, number, kind, is_new):
        amount = self.rng.randrange(50, 100)
        match method:
            case "audit":
                return (), Write(set(), {})
            case "deposit":
                return (number, amount), Write({amount - fee for fee in self.fees}, {})
            case "overreach":
                return (number, kind), Write(set(), {})
            case "withdraw":
                return (number, 3 * amount), Write({-3 * amount}, {})
            case "subscribe" | "tag" | "stumble":
                return (number, "new") if is_new else (number,), Write({0}, {})
            case "keep":
                cls = process.type(kind)
                if kind == "Colour":
                    record = cls.BLUE if is_new else cls.RED
                else:
                    record = cls(number, note="new") if is_new else cls(number)
                return (number, kind, record), Write({0}, {kind: contents(record)})
        return (number, amount), Write({amount}, {})

    def _is_lacking(self, feature, since_s):
        return any(
            feature not in each.release.features() and each.counts_until_s >= since_s for each in self.started
        )

    def _check_result(self, process, method, number, result, earlier):
        history, release = result if isinstance(result, str) else result[0], process.release
        self.oracle.saw(history, earlier)
        if method != "audit":
            assert entries(history)[-1][0] == number, f"call {number} got the result of another"
        else:
            _, balance, records, stock = result
            self.oracle.audit(history, balance, records)
            assert stock == release.stock
            for kind, record in records.items():
                assert type(deepcopy(record)) is process.type(kind)  # A fetched one reports changes.
                if kind in RECORDS and kind in release.grown:
                    assert hasattr(record, "note"), f"{kind} lacks its new field"
