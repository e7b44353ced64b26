"""Everything here that relies on internals of CPython, its standard library or anyio.

Add each private name to `missing_names`, which is checked at the start of a run.

Assigning to `time.time` would miss every reference that exists already: `from time import time`, a default
argument, a dataclass's `default_factory`. It would also stay behind in modules that are imported meanwhile.
So the function object itself is pointed at the substitute, and later pointed back.
"""

# ruff: noqa: SLF001

import asyncio
import atexit
import copy
import ctypes
import dis
import gc
import importlib
import inspect
import operator
import os
import sys
import threading
import typing
from collections.abc import Callable, Coroutine, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import cache, partial
from types import BuiltinFunctionType, CodeType, FrameType, FunctionType, MethodDescriptorType
from typing import Any, NoReturn

from comity.blocks.programs.core.callbacks import is_verdict
from comity.system.forks import never_destroy

Wrap = Callable[[Callable[..., Any]], Callable[..., Any]]
"""Takes the real function, and returns its substitute."""

IMPORT_FUNCTION = (importlib.import_module("importlib._bootstrap"), "_find_and_load")
"""The owner and the name of the function that loads a module."""
PROCESS_GLOBALS = ((IMPORT_FUNCTION[0], "_module_locks"), (os.environ, "_data"))
"""The locks of the imports in progress, and the environment."""
_POLICY_NAME = "_BaseDefaultEventLoopPolicy"
LOOP_POLICY: Any = getattr(asyncio.events, _POLICY_NAME, None)
"""The class whose methods find and create a thread's loop."""
CHILD_EXIT_STEPS = ((threading, "_shutdown"), (atexit, "_clear"), (atexit, "_run_exitfuncs"))
"""With these, `multiprocessing` joins a child's threads, and drops and runs its exit handlers."""
START_CHILD = "_Popen"
"""The method with which a process of `multiprocessing` starts, by its start method."""
SET_RUNNING_LOOP = (asyncio, "_set_running_loop")
"""Those of the function that each event loop calls when it starts."""
_TAKES_ARGUMENTS_AND_KEYWORDS = 3
_POINTER = ctypes.c_void_p
_C_FUNCTIONS = (
    "Py_IncRef Py_DecRef PyCFunction_NewEx PyObject_Call PyType_Modified "
    "PyEval_SetTrace PyObject_IsTrue PyThreadState_SetAsyncExc"
)


class _Definition(ctypes.Structure):
    """CPython's `PyMethodDef`."""

    _fields_ = (("name", ctypes.c_char_p), ("code", _POINTER), ("flags", ctypes.c_int), ("doc", _POINTER))


class _Function(ctypes.Structure):
    """CPython's `PyCFunctionObject`, after the header that all objects have."""

    _fields_ = tuple((name, _POINTER) for name in ("definition", "self", "module", "weakrefs", "vectorcall"))


def _new_function(fields: _Function) -> Any:
    signature = ctypes.PYFUNCTYPE(ctypes.py_object, _POINTER, _POINTER, _POINTER)
    return signature(("PyCFunction_NewEx", ctypes.pythonapi))(fields.definition, fields.self, fields.module)


@cache
def _calling_its_self(name: str) -> _Definition:
    code = ctypes.cast(ctypes.pythonapi.PyObject_Call, _POINTER)
    return _Definition(name.encode(), code, _TAKES_ARGUMENTS_AND_KEYWORDS, None)


@contextmanager
def redirected(function: BuiltinFunctionType, wrap: Wrap) -> Iterator[None]:
    """Make a built-in function of a module call its substitute, through whatever name it is reached."""
    place = _Function * 1
    fields = place.from_address(id(function) + object.__basicsize__)
    has_known_size = type(function).__basicsize__ == object.__basicsize__ + ctypes.sizeof(_Function)
    if not has_known_size or fields[0].self != id(function.__self__):
        raise RuntimeError(f"this Python does not let a simulation replace {function.__name__}")
    real = _Function.from_buffer_copy(fields)
    substitute = wrap(_new_function(real))
    definition = ctypes.addressof(_calling_its_self(function.__name__))
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(substitute))
    try:
        # One assignment, so that no other thread sees half of the change.
        fields[0] = _Function(definition, id(substitute), real.module, fields[0].weakrefs, None)
        yield
    finally:
        fields[0] = _Function(real.definition, real.self, real.module, fields[0].weakrefs, real.vectorcall)
        ctypes.pythonapi.Py_DecRef(ctypes.py_object(substitute))


def _forward(*args: Any, **kwargs: Any) -> Any:
    substitute: Any = "the substitute"
    return substitute(*args, **kwargs)


async def _forward_awaiting(*args: Any, **kwargs: Any) -> Any:
    substitute: Any = "the substitute"
    return await substitute(*args, **kwargs)


@contextmanager
def code_replaced(function: FunctionType, wrap: Wrap) -> Iterator[None]:
    """Do as `redirected` for a function of Python that has no closure."""
    code = function.__code__
    real = FunctionType(code, function.__globals__, function.__name__, function.__defaults__)
    real.__kwdefaults__ = function.__kwdefaults__
    forward = (_forward_awaiting if inspect.iscoroutinefunction(function) else _forward).__code__
    constants = tuple(wrap(real) if each == "the substitute" else each for each in forward.co_consts)
    try:
        function.__code__ = forward.replace(co_consts=constants, co_name=code.co_name)
        yield
    finally:
        function.__code__ = code


def skip_finalizer(generator: object) -> None:
    """Let a suspended coroutine or generator be freed without running its `finally` blocks.

    The lowest bit of the collector's header says that an object's finalizer has run. Two more words before
    that header belong to an instance's dictionary.
    """
    word_bytes = ctypes.sizeof(_POINTER)
    if sys.getsizeof(generator) - generator.__sizeof__() in (2 * word_bytes, 4 * word_bytes):
        word = ctypes.c_size_t.from_address(id(generator) - word_bytes)
        word.value |= 1
    if not gc.is_finalized(generator):
        never_destroy(generator)


@contextmanager
def class_method_replaced(owner: type, name: str, wrap: Wrap) -> Iterator[None]:
    """Replace a class method or a method of C, also of a class that refuses assignments."""
    (attributes,) = gc.get_referents(vars(owner))
    real = attributes[name]

    def assign(value: object) -> None:
        attributes[name] = value
        ctypes.pythonapi.PyType_Modified(ctypes.py_object(owner))

    substitute = classmethod(wrap(lambda cls, *args, **kwargs: real.__get__(None, cls)(*args, **kwargs)))
    try:
        assign(wrap(real) if isinstance(real, MethodDescriptorType) else substitute)
        yield
    finally:
        assign(real)


def missing_names() -> list[str]:
    """Return the private names that this file needs and this Python lacks."""
    needed = (
        (ctypes, "pythonapi"),
        (getattr(ctypes, "pythonapi", None), _C_FUNCTIONS),
        IMPORT_FUNCTION,
        *PROCESS_GLOBALS,
        *CHILD_EXIT_STEPS,
        (typing, "_cleanups"),
        (asyncio.events, _POLICY_NAME),
        (sys, "_getframe _current_frames"),
        (asyncio, "_get_running_loop _set_running_loop _enter_task _leave_task _unregister_task"),
        (asyncio.Task, "_callbacks _exception _fut_waiter _log_destroy_pending _log_traceback"),
        (threading.Thread(name="unused"), "_daemonic"),
        (threading.RLock(), "_is_owned _release_save _at_fork_reinit"),
        (threading.Condition(), "_is_owned _release_save _acquire_restore _waiters"),
        (importlib.import_module("_multiprocessing").SemLock, "_is_zero"),
        (importlib.import_module("multiprocessing.context").SpawnProcess, START_CHILD),
        (ThreadPoolExecutor(1, "unused"), " ".join(_POOL_STATE)),
        (importlib.import_module("concurrent.futures.thread"), "_threads_queues"),
    )
    return [name for owner, names in needed for name in names.split() if not hasattr(owner, name)]


# -- modules


def separate_globals(env: Mapping[str, str]) -> None:
    """Give `PROCESS_GLOBALS` the values for a new process."""
    IMPORT_FUNCTION[0]._module_locks = {}  # type: ignore[attr-defined]
    added = {os.fsencode(key): os.fsencode(value) for key, value in env.items()}
    os.environ._data = os.environ._data | added  # type: ignore[attr-defined]


_LOAD_GLOBAL, _LOAD_NAME, _PUSH_NULL = (dis.opmap[each] for each in ("LOAD_GLOBAL", "LOAD_NAME", "PUSH_NULL"))
_STORES = (dis.opmap["STORE_NAME"], dis.opmap["STORE_GLOBAL"])
_NULL_OFFSET = 2
"""Where the `PUSH_NULL` is that marks a `LOAD_NAME` as that of a function to call."""
_MAX_NAMES = 127
"""With more, a `LOAD_GLOBAL` could need another byte."""


def with_calls_renamed(module: CodeType, name: str, other: str) -> CodeType:
    """Make a module call `other` where it calls the built-in `name`, unless it may define that name."""

    def renamed(code: CodeType) -> CodeType:
        is_top = code is module
        inner = [renamed(each) if type(each) is CodeType else each for each in code.co_consts]
        if any(map(operator.is_not, inner, code.co_consts)):
            code = code.replace(co_consts=tuple(inner))
        if name not in code.co_names or len(code.co_names) > _MAX_NAMES:
            return code
        steps, old, new = bytearray(code.co_code), code.co_names.index(name), len(code.co_names)
        if any(_offsets(steps, each, old) for each in _STORES):
            definers.append(is_top or bool(_offsets(steps, _STORES[1], old)))
            return code
        for offset in _offsets(steps, _LOAD_GLOBAL, old << 1 | 1):  # The lowest bit marks a call.
            if not _has_attribute_taken(steps, offset):
                steps[offset + 1] = new << 1 | 1
        for offset in _offsets(steps, _LOAD_NAME, old):
            if steps[offset + _NULL_OFFSET] == _PUSH_NULL and not _has_attribute_taken(steps, offset):
                steps[offset + 1] = new
        return code.replace(co_code=bytes(steps), co_names=(*code.co_names, other))

    definers = [("*",) in module.co_consts, len(module.co_names) > _MAX_NAMES and name in module.co_names]
    result = renamed(module)
    return module if any(definers) else result


def _offsets(steps: bytearray, operation: int, argument: int) -> list[int]:
    found, offset = [], -1
    while (offset := steps.find(bytes((operation, argument)), offset + 1)) >= 0:
        if offset % 2 == 0 and steps[offset - 2] != dis.EXTENDED_ARG:
            found.append(offset)
    return found


def _has_attribute_taken(steps: bytearray, offset: int) -> bool:
    """Recognize `set.union(*sets)`. The zeros after an instruction are its caches."""
    return dis.opname[next(filter(None, steps[offset + 2 :: 2]))] == "LOAD_ATTR"


def clear_typing_caches() -> None:
    """They would keep the modules of ended processes, and whatever those have open."""
    typing.clear_overloads()
    for clear in typing._cleanups:  # type: ignore[attr-defined]
        clear()


def refill(table: dict[str, Any], items: dict[str, Any]) -> None:
    """Replace all items. No bytecode runs in between, so no other thread sees the table empty."""
    call: Any = operator.call
    list(map(call, (table.clear, partial(table.update, items))))


# -- asyncio


class NumberedFuture(asyncio.Future[Any]):
    """Hashes as its number. asyncio keeps futures in sets, whose order would otherwise follow addresses."""

    def __init__(self, loop: asyncio.AbstractEventLoop, number: int, creator: object) -> None:
        self._number, self.creator = number, creator
        super().__init__(loop=loop)

    def set_exception(self, exception: Any) -> None:
        super().set_exception(exception)
        self.get_loop().outcomes[self] = None  # type: ignore[attr-defined]

    def cancel(self, msg: Any = None) -> bool:
        return cancel_keeping_verdict(self, super().cancel, msg)

    def __hash__(self) -> int:
        return self._number


class NumberedTask(asyncio.Task[Any]):
    """Hashes as its number; see `NumberedFuture`."""

    def __init__(self, work: Coroutine[Any, Any, Any], number: int, **options: Any) -> None:
        self._number = number
        super().__init__(work, **options)

    def cancel(self, msg: Any = None) -> bool:
        return cancel_keeping_verdict(self, super().cancel, msg)

    def __hash__(self) -> int:
        return self._number


@contextmanager
def running(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Make `loop` the result of `asyncio.get_running_loop` in this thread."""
    asyncio._set_running_loop(loop)
    try:
        yield
    finally:
        asyncio._set_running_loop(None)


def unretrieved_error(task: Any) -> BaseException | None:
    """Retrieve the error with which a task has ended, unless it was retrieved already."""
    return task.exception() if getattr(task, "_log_traceback", False) else None


def report_verdict(future: asyncio.Future[Any]) -> None:
    """Fail the run if a future has ended with a failed assertion that was not retrieved."""
    if getattr(future, "_log_traceback", False) and is_verdict(future._exception):  # type: ignore[arg-type]
        context = {"message": "Exception in a cancelled task", "exception": future.exception()}
        future.get_loop().default_exception_handler(context)


def cancel_keeping_verdict(
    future: asyncio.Future[Any], cancel: Callable[[Any], bool], msg: Any = None
) -> bool:
    """Cancel it. If it has failed already, asyncio would forget that."""
    report_verdict(future)
    return False if getattr(future, "keeps_error", False) else cancel(msg)


def watch_gathering(outer: asyncio.Future[Any]) -> None:
    """Fail the run for an assertion that `gather` drops, because it has raised another error already."""

    def check(child: asyncio.Future[Any]) -> None:
        if not child.cancelled() and (error := child.exception()) and is_verdict(error):
            child.get_loop().default_exception_handler({"message": "Exception in gather", "exception": error})

    if (first := outer._exception) is not None and not is_verdict(first):
        for child in getattr(outer, "_children", ()):
            child.add_done_callback(check)


def withdraw(task: asyncio.Task[Any], owner: object) -> None:
    """Take a task that will never run again out of the queue or lock that it waits for.

    Otherwise it would swallow a wake-up that is meant for a living task. What others have created stays.
    """
    awaited = getattr(task, "_fut_waiter", None)
    if isinstance(awaited, NumberedFuture) and awaited.creator is owner:
        awaited.cancel()
    if awaited is not None:  # asyncio's call graph would let the future keep the task alive.
        asyncio.future_discard_from_awaited_by(awaited, task)
    # asyncio advises keeping tasks in a global set until they are done. That would keep the cluster for ever.
    for callback, _ in task._callbacks or ():
        if isinstance(kept := getattr(callback, "__self__", None), set):
            kept.discard(task)
    asyncio._unregister_task(task)
    task._log_destroy_pending = False  # type: ignore[attr-defined]


# -- threads


def frame_of(thread: threading.Thread) -> FrameType | None:
    """Return the innermost frame of a thread."""
    return sys._current_frames().get(thread.ident or 0)


@contextmanager
def as_daemon(thread: threading.Thread) -> Iterator[None]:
    """Let a thread start as a daemon, so that Python's exit never waits for it, but keep its `daemon`."""
    was_daemon, thread.daemon = thread.daemon, True
    try:
        yield
    finally:
        thread._daemonic = was_daemon  # type: ignore[attr-defined]


def is_exhausted(semaphore: Any) -> bool:
    """Return whether `acquire` of a semaphore of `multiprocessing` would wait."""
    return bool(semaphore._is_zero())


def is_owned(lock: Any) -> bool:
    """Return whether this thread holds a reentrant lock."""
    return bool(lock._is_owned())


def release_for(lock: Any, thread: threading.Thread) -> None:
    """Release a lock that `thread` took last, however often. A free one may raise `RuntimeError`."""
    if not hasattr(lock, "_release_save"):
        lock.release()
    elif f"owner={thread.ident} " in repr(lock):
        lock._at_fork_reinit()  # The other methods work only on the owner's thread.


def enlist(condition: Any, waiter: threading.Lock) -> tuple[Callable[[], None], Callable[[], None]]:
    """Release a condition, whose `notify` will release `waiter`. Return how to withdraw and to resume."""
    if not condition._is_owned():
        raise RuntimeError("cannot wait on un-acquired lock")
    condition._waiters.append(waiter)
    state = condition._release_save()

    def withdraw_waiter() -> None:
        if waiter in condition._waiters:
            condition._waiters.remove(waiter)

    def resume() -> None:
        with condition:  # This waits in virtual time, and the next line would not.
            pass
        condition._acquire_restore(state)

    return withdraw_waiter, resume


def pass_on(condition: Any, waiter: threading.Lock) -> None:
    """Withdraw the waiter of a killed thread. If it has been notified, notify the next one instead."""
    if waiter in condition._waiters:
        condition._waiters.remove(waiter)
    elif condition._waiters:
        condition._waiters.popleft().release()


_POOL_STATE = ("_work_queue", "_idle_semaphore", "_threads", "_shutdown_lock")


def without_threads(pool: ThreadPoolExecutor) -> ThreadPoolExecutor:
    """Return an executor with the same settings, and no threads or jobs."""
    twin, new = copy.copy(pool), ThreadPoolExecutor(1, "unused")
    vars(twin).update({name: vars(new)[name] for name in _POOL_STATE})
    return twin


def forget_worker(thread: threading.Thread) -> None:
    """Drop a thread from the table of all pools' workers, which would keep its jobs, and join it at exit."""
    importlib.import_module("concurrent.futures.thread")._threads_queues.pop(thread, None)


@cache
def anyio_classes() -> tuple[Any, Any]:
    """Return the classes of anyio's global pool and of its variables. Either is None if it does not exist."""
    try:
        backend = importlib.import_module("anyio._backends._asyncio")
    except ImportError:
        return None, None
    variable = importlib.import_module("anyio.lowlevel").RunVar
    return getattr(backend, "WorkerThreadPool", None), variable if "_current_vars" in vars(variable) else None


@contextmanager
def anyio_variables(kind: Any, life: Callable[[], Any], own: Callable[[object, Any], Any]) -> Iterator[None]:
    """Keep anyio's variables of the simulated loop apart for each process, in `own(key, dict)`."""
    real, loop = vars(kind)["_current_vars"], life().loop

    def variables(variable: object) -> Any:
        return own(kind, dict) if asyncio._get_running_loop() is loop else real.fget(variable)

    kind._current_vars = property(variables)
    try:
        yield
    finally:
        kind._current_vars = real


# -- ending a stack of calls without its handlers


class _Tripwire:
    """A trace function that raises at each line of some frames, and in whatever they call.

    It is called through `PyObject_IsTrue`, because one of `sys.settrace` is removed as soon as it raises.
    """

    def __init__(self, innermost: FrameType | None, last: CodeType) -> None:
        self.frames: set[FrameType | None] = set()
        while innermost is not None and innermost.f_code is not last:
            self.frames.add(innermost)
            innermost.f_trace_opcodes = True  # A handler may be on the line of the call.
            innermost = innermost.f_back
        self._last, self._trace, self._hook = innermost, sys.gettrace(), sys.unraisablehook

    def arm(self) -> None:
        sys.unraisablehook = id  # It also raises in the finalizers of what the frames drop.
        ctypes.pythonapi.PyEval_SetTrace(ctypes.pythonapi.PyObject_IsTrue, ctypes.py_object(self))

    def __bool__(self) -> bool:
        frame = sys._getframe(1)
        if frame is self._last:
            sys.unraisablehook = self._hook
            sys.settrace(self._trace)
        elif frame in self.frames or frame.f_back in self.frames:
            raise asyncio.CancelledError
        return False


def unwind(last: CodeType, kept: list[object]) -> NoReturn:
    """Raise `CancelledError` up to the nearest call of `last`, past each `except`, `finally` and `__exit__`.

    The frames go into `kept`, because destroying their variables would run finalizers.
    """
    tripwire = _Tripwire(sys._getframe(1), last)
    kept += tripwire.frames
    tripwire.arm()
    raise asyncio.CancelledError


def unwind_later(thread: threading.Thread, last: CodeType) -> None:
    """Make another thread `unwind` as soon as it runs Python again. Python's exit will not wait for it."""

    class Abandoned(BaseException):
        def __init__(self) -> None:  # The other thread calls this, before it looks for a handler.
            kept: list[object] = []
            never_destroy(kept)
            unwind(last, kept)

    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident or 0), ctypes.py_object(Abandoned))


def shown_loop() -> asyncio.AbstractEventLoop | None:
    """Return what `show_loop` has set."""
    return asyncio._get_running_loop()


def show_loop(loop: asyncio.AbstractEventLoop | None) -> None:
    """Set the result of `asyncio.get_running_loop` in this thread."""
    asyncio._set_running_loop(loop)


@contextmanager
def task_set_aside(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Let other tasks run in the middle of a step of the current one."""
    if (task := asyncio.current_task(loop)) is not None:
        asyncio._leave_task(loop, task)
    try:
        yield
    finally:
        if task is not None:
            asyncio._enter_task(loop, task)
