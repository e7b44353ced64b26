"""Keeps the names of simulated hosts from the machine's resolver, where the simulation does not answer.

That is on a thread from before the run, in a module that the test imports during it, on a real socket, and
outside a run. The guards stay for good, because a client can outlive its run. They act while a cluster lives.
"""

import _socket
import gc
import socket
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, partial
from typing import Any, Protocol
from weakref import WeakSet

from comity.blocks.programs.core.hooks import class_method_replaced, redirected
from comity.system.forks import never_destroy

_FUNCTIONS = ("getaddrinfo", "gethostbyname", "gethostbyname_ex", "gethostbyaddr", "getnameinfo")
_METHODS = ("bind", "connect", "connect_ex", "sendto", "sendmsg")
"""Each resolves the host of its address."""


class _Hosts(Protocol):
    def has_name(self, name: str) -> bool: ...


_guarded: WeakSet[_Hosts] = WeakSet()


def guard(hosts: _Hosts) -> None:
    """Make real look-ups of these hosts' names raise `socket.gaierror`."""
    _install()
    _guarded.add(hosts)


@cache
def _install() -> None:
    never_destroy(guards := ExitStack())
    for name in _FUNCTIONS:
        guards.enter_context(redirected(getattr(_socket, name), partial(_checking, _first)))
    for name in _METHODS:
        guards.enter_context(class_method_replaced(_socket.socket, name, partial(_checking, _last)))


def _first(args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:
    return args[0] if args else kwargs.get("host")


def _last(args: tuple[Any, ...], _: object) -> object:
    return args[-1] if args and type(args[-1]) is tuple else None


def _checking(find: Callable[..., object], real: Callable[..., Any]) -> Callable[..., Any]:
    def check(*args: Any, **kwargs: Any) -> Any:
        host = find(args, kwargs)
        host = host[0] if isinstance(host, tuple) and host else host
        name = host.decode(errors="replace") if isinstance(host, bytes | bytearray) else host
        if isinstance(name, str) and _is_simulated(name):
            raise socket.gaierror(
                socket.EAI_NONAME,
                f"{name!r} is a simulated host; connect to it during the run, from the test or a process, "
                "and not while the test imports a module",
            )
        return real(*args, **kwargs)

    return check


def _is_simulated(name: str) -> bool:
    if not any(each.has_name(name) for each in _guarded):
        return False
    if gc.isenabled():  # Otherwise a run is in progress.
        gc.collect()  # A real host may have the name of one whose cluster is garbage.
    return any(each.has_name(name) for each in _guarded)
