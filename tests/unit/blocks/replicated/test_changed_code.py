"""What a copy does with a history that other code has written, for small and large states."""

import decimal
import itertools
from dataclasses import dataclass

import pytest
from tests.support.format_1_objects import copy_of

from comity.blocks import (
    CopyStoppedError,
    DivergedError,
    NotDoneError,
    SimulatedCluster,
    UnknownOutcomeError,
)
from comity.blocks.replicated.protocol.membership import IMPORT_S

pytestmark = pytest.mark.slow
NAMES = (f"account-{number}" for number in itertools.count())


class Account:
    LIMIT = 10
    balance = 0

    def pad(self, count):
        self.padding = list(range(count))

    def deposit(self, amount):
        self.balance += amount
        return self.balance

    def add(self, amount):
        self.balance += amount

    def charge(self, amount):
        if amount > self.LIMIT:
            raise ValueError("over the limit")
        self.balance -= 1
        if amount < 0:
            raise ValueError("negative, and the fee is kept")

    def tags(self):
        return ["a", "b"]

    def third(self):
        return decimal.Decimal(1) / 3

    def spoil(self):
        self.function = len


class Typo(Account):
    def deposit(self, amount):
        self.balance += amount - self.fee

    def charge(self, amount):
        return self.fee + amount


class WithFee(Account):
    LIMIT = 20

    def add(self, amount):
        self.deposit(amount)

    def deposit(self, amount):
        return super().deposit(amount - 1)


class Newer(Account):
    def tags(self, *, reverse=True):
        return sorted("ab", reverse=reverse)

    def double(self):
        self.balance *= 2


@pytest.fixture(scope="module")
def cluster():
    return SimulatedCluster(nodes=1)


@pytest.fixture(params=[0, 5000], ids=["small", "large"])
def start(cluster, request):
    copies, name = [], next(NAMES)

    def start(cls=Account, **options):
        copies.append(copy_of(cls, cluster.client(1), name, **options))
        if len(copies) == 1:
            copies[0].proxy.pad(request.param)
        cluster.run(0.05)
        return copies[-1]

    start.is_large = bool(request.param)
    yield start
    for each in copies:
        each.abort()


def deposit_and_crash(copy):
    copy.proxy.deposit(100)
    copy.abort()


def number_to_accept(copy):
    with pytest.raises(CopyStoppedError, match="accept_history=") as raised:
        copy.proxy.balance  # noqa: B018
    return int(str(raised.value).rpartition("=")[2])


def replace_killed_code(start, cls):
    """Only a small state has digests that can vouch for other code. For a large one, the user must."""
    if not start.is_large:
        return start(cls).proxy
    stopped = start(cls)
    number = number_to_accept(stopped)
    stopped.close()
    return start(cls, accept_history=number).proxy


@pytest.mark.parametrize("faulty", [Typo, WithFee])
def test_faulty_copies_store_nothing_and_the_earlier_code_recovers(start, faulty):
    deposit_and_crash(start())
    for copy in start(faulty), start(faulty):
        with pytest.raises(DivergedError, match="deposit"):
            copy.snapshot()
        copy.close()
    assert start().proxy.deposit(1) == 101


@pytest.mark.ci_cases("large")
def test_accepted_history_is_stored_and_covers_no_later_call(start):
    deposit_and_crash(start())
    number = number_to_accept(stopped := start(WithFee))
    stopped.abort()  # Or it would start again from the accepted state.
    accepting = start(WithFee, accept_history=number)
    assert accepting.proxy.balance == 99
    accepting.abort()
    deposit_and_crash(start())
    assert number_to_accept(start(WithFee, accept_history=number)) > number
    assert start().proxy.balance == 199


@pytest.mark.soak_after_first
def test_idle_accepting_copy_does_not_hold_up_the_checkpoint_of_another(cluster, start):
    deposit_and_crash(start())
    number = number_to_accept(stopped := start(WithFee))
    stopped.abort()
    first = start(WithFee, accept_history=number)
    deposited = first.submit(WithFee.deposit, 1)
    cluster.run(1)  # Its checkpoint waits for the crashed copies.
    second = start(WithFee, accept_history=number)
    cluster.run(25)
    assert deposited.done()
    assert first.proxy.balance == second.proxy.balance == deposited.result() == 99


@pytest.mark.ci_cases("large")
def test_accepting_copy_does_not_overrule_a_running_one(cluster, start):
    running = start()
    running.proxy.deposit(100)
    with pytest.raises(DivergedError, match="another copy"):
        start(WithFee, accept_history=cluster.execute(1, "XLEN", running.name) - 1).snapshot()
    assert running.proxy.deposit(1) == 101


@pytest.mark.soak_after_first
def test_call_that_a_faulty_release_has_failed_stays_failed_after_the_rollback(start):
    with start() as account:
        account.deposit(100)
    faulty = start(Typo)
    with pytest.raises(AttributeError):
        faulty.proxy.deposit(5)
    faulty.abort()
    assert replace_killed_code(start, Account).balance == 100


@pytest.mark.parametrize("faulty", [Typo, WithFee])
def test_newer_copy_acknowledges_nothing_that_the_older_one_contradicts(start, faulty):
    old, new = start().proxy, start(faulty).proxy
    with pytest.raises(UnknownOutcomeError):
        new.deposit(100)
    assert old.balance == 100


@pytest.mark.ci_cases("large")
def test_other_result_for_an_equal_state_stops_no_copy(start):
    old, new = start(), start(Newer)
    assert (old.proxy.tags(), new.proxy.tags(), old.proxy.tags()) == (["a", "b"], ["b", "a"], ["a", "b"])
    old.abort()
    new.abort()
    assert replace_killed_code(start, Newer).deposit(1) == 1


@pytest.mark.parametrize(
    "call", [lambda account: account.double(), lambda account: account.tags(reverse=False)]
)
def test_new_call_is_refused_only_while_an_older_copy_lives(start, call):
    old, new = start(), start(Newer).proxy
    with pytest.raises(NotDoneError, match="a running copy lacks"):
        call(new)
    assert new.deposit(1) == old.proxy.balance == 1
    old.close()
    call(new)
    rolled_back = start()
    assert rolled_back.proxy.balance == new.balance
    with pytest.raises(NotDoneError, match="a running copy lacks"):
        call(new)


@pytest.mark.parametrize("has_called", [True, False])
def test_class_that_a_copy_lacks_is_refused_once_it_cannot_be_importing(cluster, start, has_called):
    @dataclass
    class Voucher:
        amount: int

    start().close()  # The first copy makes a call.
    old, new = start().proxy, start(types=[Voucher]).proxy
    if has_called:
        old.add(1)
    began_s = cluster.now_s
    with pytest.raises(NotDoneError, match="a running copy lacks the class"):
        new.add(Voucher(1))
    assert (cluster.now_s - began_s < IMPORT_S / 2) == has_called


@pytest.mark.soak_after_first
def test_dead_copy_does_not_block_a_new_method_for_ever(start):
    deposit_and_crash(start())
    new = start(Newer).proxy
    new.double()
    assert new.balance == 200


@pytest.mark.parametrize("version", [1, 2])
def test_no_old_call_runs_under_new_code_after_a_close(start, version):
    with start(format=version) as account:
        account.deposit(100)
    assert start(WithFee).proxy.deposit(100) == 199


@pytest.mark.parametrize("version", [1, 2])
def test_close_warns_and_returns_if_the_state_cannot_be_stored(cluster, start, version, caplog):
    with start(format=version) as account:
        account.spoil()
        began_s = cluster.now_s
    assert cluster.now_s - began_s < 1
    assert "closed without a snapshot" in caplog.text


@pytest.mark.ci_cases("large")
def test_typo_does_not_become_permanent_in_format_1(cluster, start, caplog):
    deposit_and_crash(start(format=1))
    with start(Typo) as account:
        account.tags()
        cluster.run(10)
    assert "Call upgrade()" in caplog.text
    assert start().proxy.balance == 100


@pytest.mark.soak_after_first
def test_upgrade_keeps_concurrent_calls_and_can_be_repeated(start):
    first, second = start(format=1), start()
    results = []

    def deposit(future=None):
        if future is not None:
            results.append(future.result())
        if len(results) < 100:
            second.submit(Account.deposit, 1).add_done_callback(deposit)

    deposit()
    first.upgrade()
    assert len(results) < 100
    while len(results) < 100:
        first.upgrade()
    assert results == list(range(1, 101))
    with pytest.raises(NotDoneError):
        start(Newer).proxy.double()


@pytest.mark.soak_after_first
def test_callers_decimal_context_does_not_reach_a_method(start):
    with decimal.localcontext(prec=2):
        third = start().proxy.third()
    assert third == Account().third()


@pytest.mark.soak_after_first
def test_new_copies_do_not_outvote_the_one_that_acknowledged_a_call(start):
    old = start().proxy
    old.add(100)
    for copy in start(WithFee), start(WithFee):
        with pytest.raises(DivergedError):
            copy.proxy.add(0)
    assert old.balance == 100


@pytest.mark.ci_cases("large")
def test_only_the_call_that_would_now_succeed_is_left_out(start):
    old = start()
    for amount in -1, 15, -1:
        assert isinstance(old.submit(Account.charge, amount).exception(), ValueError)
    old.abort()
    assert replace_killed_code(start, WithFee).balance == -2


@pytest.mark.soak_after_first
def test_typo_does_not_pass_for_the_recorded_exception(start):
    old = start()
    assert isinstance(old.submit(Account.charge, -1).exception(), ValueError)
    old.abort()
    assert number_to_accept(start(Typo))
    assert start().proxy.balance == -1


@pytest.mark.parametrize("version", [1, 2])
def test_release_that_exits_before_its_first_call_stores_nothing(start, version):
    old = start(format=version)
    old.proxy.add(100)
    old.abort()
    start(WithFee).close()
    assert start().proxy.balance == 100


@pytest.mark.ci_cases("large")
def test_number_beyond_the_log_accepts_nothing(start):
    deposit_and_crash(start())
    assert number_to_accept(start(Typo, accept_history=1000)) < 1000


@pytest.mark.soak_after_first
def test_short_lives_together_outlast_a_dead_copy(cluster, start):
    first = start()
    first.snapshot()
    first.abort()
    for _ in range(3):
        with start(Newer):
            cluster.run(8)
    assert start(Newer, timeout_s=1).proxy.double() is None


@pytest.mark.ci_cases("large")
def test_snapshot_with_a_short_timeout_outlasts_a_dead_copy(start):
    deposit_and_crash(start())
    copy = start(timeout_s=2)
    copy.snapshot()
    copy.abort()
    assert start(WithFee).proxy.balance == 100


@pytest.mark.soak_after_first
def test_upgrade_does_not_bring_back_a_deleted_attribute(start):
    class WithVoucher(Account):
        def __init__(self):
            self.voucher = 5

        def redeem(self):
            del self.voucher

    copy = start(WithVoucher, format=1)
    copy.proxy.redeem()
    copy.upgrade()
    assert not hasattr(copy.proxy, "voucher")
    assert not hasattr(start(WithVoucher).proxy, "voucher")


def outvoted_beside(old, start):
    old.snapshot()
    new = start(WithFee)
    with pytest.raises(UnknownOutcomeError):
        new.proxy.deposit(100)
    return new


@pytest.mark.ci_cases("large")
def test_outvoted_copy_refuses_calls_until_the_older_code_has_closed(cluster, start):
    old = start()
    new = outvoted_beside(old, start)
    for _ in range(3):
        cluster.run(10)
        with pytest.raises(DivergedError, match=r"not executed.*tries again"):
            new.proxy.deposit(7)
    assert new.status().state == "stopped"
    assert old.proxy.deposit(1) == 101
    old.close()
    assert new.proxy.deposit(10) == 110
    assert new.status().state == "ready"


@pytest.mark.soak_after_first
def test_outvoted_copy_outlasts_a_killed_one_without_any_call(cluster, start):
    old = start()
    new = outvoted_beside(old, start)
    old.snapshot()
    old.abort()
    cluster.run(25)
    assert new.status().state == "ready"
    assert new.proxy.balance == 100


@pytest.mark.parametrize("accepts", [False, True])
def test_both_remedies_in_a_refusal_work_after_the_older_code_is_killed(cluster, start, accepts):
    old = start()
    new = outvoted_beside(old, start)
    first = number_to_accept(new)
    old.proxy.deposit(50)
    old.abort()
    cluster.run(1)
    assert "once another copy has stored a newer snapshot" in new.status().reason
    assert (latest := number_to_accept(new)) > first
    if accepts:
        new.close()
        assert start(WithFee, accept_history=latest).proxy.balance in (148, 149)
    else:
        with start() as again:
            assert again.balance == 150
        cluster.run(25)
        assert new.proxy.balance == 150


@pytest.mark.ci_cases("large")
def test_copy_that_lacks_a_logged_method_serves_after_a_snapshot(start):
    newer = start(Newer)
    newer.proxy.deposit(1)
    newer.proxy.double()
    newer.abort()
    rolled_back = start()
    assert number_to_accept(rolled_back)
    start(Newer).snapshot()
    assert rolled_back.proxy.balance == 2


@pytest.mark.soak_after_first
def test_silence_of_a_dead_copy_counts_before_the_first_call(cluster, start):
    deposit_and_crash(start())
    new = start(Newer, timeout_s=1)
    cluster.run(16)
    assert new.proxy.double() is None


@pytest.mark.ci_cases("large")
def test_copy_that_lacks_a_logged_method_starts_during_a_checkpoint(cluster, start):
    newer, dead = start(Newer), start(Newer)
    dead.abort()
    newer.proxy.deposit(1)
    newer.proxy.double()
    cluster.run(3)  # A checkpoint begins, and waits for the dead copy.
    assert start().proxy.balance == 2


@pytest.mark.ci_cases("large")
def test_doubt_that_one_checkpoint_settles_does_not_wait_for_the_next(cluster, start, monkeypatch):
    old, *others = start(), start(), start()
    new, held = start(Newer, timeout_s=1), []
    old.proxy.tags()
    cluster.run(0.3)
    with monkeypatch.context() as patch:
        patch.setattr(new._driver, "_send", held.append)
        cluster.run_until(lambda: held, 1)
        old.snapshot()
        for each in others:
            each.abort()
        old.proxy.add(1)
        cluster.run(3)  # The next checkpoint begins, and waits for the dead copies.
    new._driver._send(*held)
    assert new.proxy.balance == 1


@pytest.mark.parametrize("idle_s", [0.001, 2])
def test_copy_that_diverged_while_its_module_was_importing_starts_again(cluster, start, monkeypatch, idle_s):
    class Importing(Account):
        def deposit(self, amount):
            return super().deposit(defined_later(amount))  # noqa: F821

    with monkeypatch.context() as patch:
        patch.setitem(globals(), "defined_later", int)
        deposit_and_crash(start(Importing))
    copy = start(Importing)
    assert "NameError" in copy.status().reason
    monkeypatch.setitem(globals(), "defined_later", int)
    cluster.run(idle_s)
    assert copy.proxy.balance == 100


@pytest.mark.parametrize("idle_s", [0.001, 2])
@pytest.mark.parametrize("version", [1, 2])
def test_state_that_was_built_while_its_module_was_importing_is_built_again(
    cluster, start, monkeypatch, version, idle_s
):
    class Importing(Account):
        def add(self, amount):
            super().add(amount * RATE)  # noqa: F821

    monkeypatch.setitem(globals(), "RATE", 1)
    old = start(Importing, format=version)
    old.proxy.add(100)
    old.abort()
    monkeypatch.setitem(globals(), "RATE", 0)
    copy = start(Importing)
    monkeypatch.setitem(globals(), "RATE", 1)
    cluster.run(idle_s)
    assert copy.proxy.balance == 100


@pytest.mark.soak_after_first
def test_copy_that_once_refused_calls_starts_again_when_it_gains_a_method(cluster, start, monkeypatch):
    class Growing(Account):
        pass

    def miss_a_new_call():
        held = []
        with monkeypatch.context() as patch:
            patch.setattr(copy._driver, "_send", held.append)
            newer = start(Newer)
            newer.proxy.double()
            newer.abort()
        copy._driver._send(*held)
        cluster.run(20)

    copy = start(Growing)
    copy.proxy.deposit(1)
    miss_a_new_call()
    assert number_to_accept(copy)
    with start(Newer) as account:
        assert account.balance == 2
    assert copy.proxy.balance == 2
    miss_a_new_call()
    Growing.double = Newer.double
    assert copy.proxy.balance == 4
