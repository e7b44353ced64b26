"""Loading the driver of an external backend."""

from types import SimpleNamespace

import pytest

from comity.protocols.engine.contract import Abilities, Rejected
from comity.server import external
from comity.simulator.runtime.external_backend import SimulatedEngine


def test_wrapper_with_only_the_released_methods_has_no_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    inner = SimulatedEngine()
    drivers = {"whole://": inner, "wrapper://": SimpleNamespace(abilities=inner.abilities, read=inner.read)}
    points = [SimpleNamespace(name=name, load=lambda: drivers.get) for name in ("whole", "wrapper")]
    monkeypatch.setattr(external, "entry_points", lambda group: points)
    assert external.connect("whole://") is inner
    wrapper = external.connect("wrapper://")
    assert (wrapper.abilities, wrapper.read) == (Abilities(*inner.abilities[:7]), inner.read)


def test_driver_of_another_package_gets_no_password(monkeypatch: pytest.MonkeyPatch) -> None:
    point = SimpleNamespace(name="other", load=lambda: lambda url: SimulatedEngine())
    monkeypatch.setattr(external, "entry_points", lambda group: [point])
    assert external.connect("other://app@db", trusted=True)
    with pytest.raises(Rejected, match="takes no password"):
        external.connect("other://app:hunter2@db", trusted=True)
