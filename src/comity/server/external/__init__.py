"""Drivers for external backends.

Each public module is named after a URL scheme, and its `connect(url)` returns a
`comity.protocols.engine.contract.Engine`. Other packages can add drivers in the entry point group
`comity.engines`.
"""

import pkgutil
from importlib.metadata import EntryPoint, entry_points
from typing import cast

from comity.protocols.engine.contract import Engine, Rejected
from comity.protocols.engine.options import has_password

GROUP = "comity.engines"
"""The entry point group in which other packages register backend drivers."""
ALIASES = {"postgres": "postgresql", "etcds": "etcd"}


class _WithoutTransactions:
    """A driver that has taken its `abilities` from one that it wraps, but has only `Engine`'s methods."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.abilities = engine.abilities._replace(
            transaction_rows=0, transaction_bytes=0, collection_bytes=0
        )

    def __getattr__(self, name: str) -> object:
        return getattr(self._engine, name)


def connect(url: str, *, trusted: bool = False) -> Engine:
    """Return the driver for a backend URL, without contacting the backend. Raises `Rejected`.

    A `trusted` URL comes from the operator of this process, so it may have secrets and name files. Only
    a driver with `takes_trusted_urls` gets a secret, because another might quote it in an error.
    """
    known = {point.name: point for point in entry_points(group=GROUP)}
    for module in pkgutil.iter_modules(__path__):
        if not module.name.startswith("_"):
            known[module.name] = EntryPoint(module.name, f"{__name__}.{module.name}:connect", GROUP)
    scheme = url.partition("://")[0]
    name = ALIASES.get(scheme, scheme)
    if name not in known:
        raise Rejected(f"no driver for {scheme}://; available drivers: {', '.join(sorted(known))}")
    try:
        driver = known[name].load()
        if trusted and getattr(driver, "takes_trusted_urls", False):
            engine: Engine = driver(url, trusted=True)
        elif trusted and has_password(url):
            raise Rejected(f"the driver for {scheme}:// takes no password in its URL")
        else:
            engine = driver(url)
    except ImportError as error:
        raise Rejected(f"{error}: install the extra comity[{name}] on every node") from error
    except (ValueError, OSError) as error:
        raise Rejected(str(error)) from error
    engine.abilities.check()
    if engine.abilities.transaction_rows and not hasattr(engine, "commit"):
        return cast("Engine", _WithoutTransactions(engine))
    return engine
