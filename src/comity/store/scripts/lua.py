"""The interpreter of scripts: one a node, in which they run one after the other."""

from __future__ import annotations

import hashlib
import math
import pkgutil
import re
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import hiredis
from lupa import lua51

from comity.formats import resp
from comity.store import replies
from comity.store.commands.arguments import INTEGER_MAX, INTEGER_MIN
from comity.store.scripts import lua_libs
from comity.store.scripts.libraries import Function

MEMORY_BYTES = 64 << 20
"""What a script may hold when it asks for something, and when it ends."""
MOST_BYTES = 4 * MEMORY_BYTES
"""What it may hold in between. Code of the host that allocates for it must never come near: Lua would end the
process."""
REPLY_BYTES = 16 << 20
"""The longest reply that a script is given: as tables it takes some times more."""
REPLY_LINES = 200_000
"""The same in lines: each element is made into something of Lua."""
INSTRUCTIONS = 100_000
"""For each millisecond that a script may take: about what it does in that time. So it ends at the same place
nearly always."""
USUAL_MS = 500
LOADING_MS, KNOWN_MS = 20, 500
"""So long may a library take that comes, and one that was accepted before: another node may be quicker."""
LIBRARY_BYTES, LIBRARIES_BYTES = 4 << 20, 32 << 20
"""What one library may hold when it is loaded, and all of them."""
FLAGS = frozenset({"no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"})
TOO_LARGE = (
    b"ERR the script exceeded its memory limit of %d bytes and was aborted: nothing was done" % MEMORY_BYTES
)
ANSWER_BYTES = 64 << 20
COMPILED_BYTES = 4 << 20
"""Of scripts that are kept compiled."""
FEW = 100
"""So many words are handed over one by one; Lua has no room for many more."""
EACH_BYTES = 16
"""What each part of an answer counts beside its own bytes: one string may be in it many times."""

Call = Callable[[list[bytes]], bytes]
"""Carries out a command; its reply, encoded."""

_HOLDS_TOO_MUCH = b"-ERR the script exceeded its memory limit and was aborted: nothing was done\r\n"
_TOO_LONG = b"-ERR the script ran for too long"
_MODULES = pkgutil.get_data(__package__, "modules.lua")
_PRELUDE = pkgutil.get_data(__package__, "prelude.lua")
_LINE = re.compile(rb"^(?:\[string \")?user_(?:script|function)(?:\"\])?:(\d+):")
_NO_COMMAND = b"ERR Please specify at least one argument for this redis.call() call"
_NOT_WORDS = b"ERR Command arguments must be strings or integers"


def sha_of(text: bytes) -> bytes:
    """By which a script is called."""
    return hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()


def flags_of(text: bytes) -> tuple[str, ...] | None:
    """What the first line of a script declares, None where it declares nothing. Raises `ScriptError`."""
    if not text.startswith(b"#!"):
        return None
    engine, *options = text.partition(b"\n")[0][2:].split()
    if engine.lower() != b"lua":
        raise ScriptError(b"ERR Unexpected engine in script shebang: %b" % engine[:128])
    flags: list[str] = []
    for option in options:
        name, _, told = option.partition(b"=")
        if name != b"flags":
            raise ScriptError(b"ERR Unknown lua shebang option: %b" % option[:128])
        flags += told.decode("latin-1").split(",")
    for flag in flags:
        if flag and flag not in FLAGS:
            raise ScriptError(b"ERR Unexpected flag in script shebang: %b" % flag[:128].encode("latin-1"))
    return tuple(flags)


class ScriptError(Exception):
    """A script is not one. text: what to tell the client."""

    def __init__(self, text: bytes) -> None:
        super().__init__(text.decode("utf-8", "replace"))
        self.text = text


class Program(NamedTuple):
    """Something to be run. name: the SHA-1 of a script, or the function of a library. text: of either.
    flags: what it has declared."""

    name: bytes
    text: bytes
    is_function: bool = False
    flags: tuple[str, ...] = ()
    declares: bool = False
    """Whether it tells its flags: what it has not is then refused before it begins."""


class Loaded(NamedTuple):
    """A library in the interpreter: its functions, what they see, and about what it holds."""

    functions: Any
    place: Any
    size: int


class Lua:
    """Compiles scripts and runs them."""

    def __init__(self, log: Callable[[int, str], None], seed: Callable[[], int] = lambda: 0) -> None:
        self._log = log
        self._seed = seed
        self._call: Call = _nothing
        self._speak: Callable[[int], None] = _ignore
        self.may: Callable[[list[bytes]], bool | None] = lambda _: True
        """Whether the user for whom a script runs may give a command; None where there is none."""
        self._protocol = 2
        self._room = 0
        self.most_ms = USUAL_MS
        """So long may a script take."""
        self.ended = False
        """Whether the last script was ended, so that nothing of it may be done."""
        self._reader = hiredis.Reader()
        self._scripts: dict[bytes, Any] = {}
        self._libraries: dict[bytes, Loaded] = {}
        """By their text."""
        self._compiled_bytes = 0
        self._runtime: Any = None
        """Made when the first script comes."""

    def _begin(self) -> None:
        """Start the interpreter anew; what it held is gone."""
        self._scripts.clear()
        self._libraries.clear()
        self._compiled_bytes = 0
        self._runtime = runtime = lua51.LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            attribute_filter=_deny,
            unpack_returned_tuples=True,
            max_memory=MOST_BYTES,
        )
        table = runtime.table_from
        given = {
            b"bit": self._module(lua_libs.BIT),
            b"struct": self._module(lua_libs.STRUCT),
            b"double": _guarded(lua_libs.double),
            b"long": _guarded(lua_libs.long),
            b"real": _guarded(lua_libs.real),
            b"seed": self._seed(),
        }
        self._compile, self._run, self._library = runtime.execute(
            _PRELUDE,
            runtime.compile(_MODULES),
            self._guarded_call(),
            _guarded(sha_of),
            _guarded(lambda level, text: self._log(int(level), text.decode("utf-8", "replace"))),
            table(given),
            INSTRUCTIONS,
            MEMORY_BYTES >> 10,
        )

    @property
    def memory(self) -> int:
        """Bytes that the interpreter holds."""
        return self._runtime.get_memory_used() or 0 if self._runtime is not None else 0

    def forget(self) -> None:
        """Let go of all scripts."""
        self._runtime = None

    def _module(self, held: dict[bytes, Callable[..., Any]]) -> Any:
        functions = {name: _guarded(function) for name, function in held.items()}
        return self._runtime.table_from({**functions, b"names": self._runtime.table_from(list(held))})

    def check(self, sha: bytes, text: bytes) -> None:
        """Compile a script, once. Raises `ScriptError`."""
        if self._runtime is None:
            self._begin()
        if sha not in self._scripts:
            first, _, rest = text.partition(b"\n")
            if first.startswith(b"#!"):
                flags_of(text)
                text = b"\n" + rest
            try:
                found = self._compile(text)
            except lua51.LuaError:  # There is no memory for it.
                self._begin()
                raise ScriptError(TOO_LARGE) from None
            if isinstance(found, tuple):
                raise ScriptError(b"ERR Error compiling script (new function): %b" % found[1])
            self._scripts[sha] = found
            self._compiled_bytes += len(text)
            if self._compiled_bytes > COMPILED_BYTES:
                self._scripts = {sha: found}
                self._compiled_bytes = len(text)

    def retain(self, texts: Collection[bytes]) -> None:
        """Let go of libraries other than these."""
        self._libraries = {text: held for text, held in self._libraries.items() if text in texts}

    def load(self, text: bytes, known: bool = False) -> dict[str, Function]:
        """Run a library, once; the functions that it has. Raises `ScriptError`. known: it was accepted
        before, at this node or another, and must not fail now."""
        if self._runtime is None:
            self._begin()
        if text not in self._libraries:
            try:
                found, place, *ran = self._library(
                    b"\n" + text.partition(b"\n")[2], KNOWN_MS if known else LOADING_MS
                )
            except lua51.LuaError:
                self._begin()
                raise ScriptError(TOO_LARGE) from None
            if found is None:
                why = place if isinstance(place, bytes) else b"unknown error"
                if ran and why.startswith(_TOO_LONG[1:]):
                    raise ScriptError(b"ERR FUNCTION LOAD timeout")
                raise ScriptError(
                    b"ERR Error %b: %b" % (b"registering functions" if ran else b"compiling function", why)
                )
            size = int(ran[1]) << 10
            others = sum([held.size for held in self._libraries.values()])
            if not known and (size > LIBRARY_BYTES or others + size > LIBRARIES_BYTES):
                raise ScriptError(
                    b"ERR libraries can use at most %d bytes of memory in total, and %d bytes each"
                    % (LIBRARIES_BYTES, LIBRARY_BYTES)
                )
            self._libraries[text] = Loaded(found, place, size)
        described = {}
        for name, held in self._libraries[text].functions.items():
            flags = tuple(held[b"flags"].decode().split())
            described[name.decode()] = Function(held[b"description"], flags)
        return described

    def _prepared(self, program: Program) -> tuple[Any, Any]:
        """(what Lua is to call, what it sees where that is settled already)."""
        if program.is_function:
            self.load(program.text, known=True)
            loaded = self._libraries[program.text]
            return loaded.functions[program.name][b"callback"], loaded.place
        self.check(program.name, program.text)
        return self._scripts[program.name], None

    def run(
        self,
        program: Program,
        keys: Sequence[bytes],
        arguments: Sequence[bytes],
        call: Call,
        speak: Callable[[int], None],
        protocol: int,
    ) -> bytes:
        """Run a script or a function; its answer, in that version of RESP. speak: told in which version it
        wants replies."""
        self._call, self._speak, self._protocol, self.ended = call, speak, 2, False
        try:
            script, place = self._prepared(program)
            if len(keys) + len(arguments) <= FEW:
                ok, found = self._run(script, place, self.most_ms, len(keys), *keys, *arguments)
            else:
                table = self._runtime.table_from
                ok, found = self._run(script, place, self.most_ms, -1, table(keys), table(arguments))
            if ok:
                self._room = ANSWER_BYTES
                return self._encoded(found, protocol)
            if found == b"not enough memory":
                found = _HOLDS_TOO_MUCH[5:-2]
            error = self._failed(found, program.name)
            self.ended = error.startswith((_HOLDS_TOO_MUCH, _TOO_LONG))
            if error == _HOLDS_TOO_MUCH:
                self._begin()
            return error
        except ScriptError as error:
            return replies.error(error.text)
        except Exception:  # noqa: BLE001 - whatever it is, the next script finds all as it should be
            self._begin()
            self.ended = True
            return replies.error(TOO_LARGE)
        finally:
            self._call = _nothing

    def _failed(self, found: Any, sha: bytes) -> bytes:
        """The error that ended a script, and where."""
        text: Any = found
        source: Any = None
        line: Any = None
        if lua51.lua_type(found) == "table":
            text, source, line = found[b"err"], found[b"source"], found[b"line"]
        elif isinstance(found, bytes):
            text, at = b"ERR " + found, _LINE.match(found)
            source, line = b"@user_script", int(at[1]) if at else 0
        if not isinstance(text, bytes):
            text = b"ERR the script failed"
        where = b""
        if isinstance(source, bytes) and isinstance(line, int) and line > 0:
            where = b" script: %b, on %b:%d." % (sha, source, line)
        return replies.error(text + where)

    # -- commands of a script

    def _guarded_call(self) -> Callable[..., Any]:
        """`_carry_out`, and no exception: a script could do things with one."""
        carry_out = self._carry_out

        def call(*words: Any) -> Any:
            try:
                return carry_out(*words)
            except Exception:  # noqa: BLE001
                return self._error(b"ERR the command called from the script failed")

        return call

    def _carry_out(self, is_command: bool | None, *words: Any) -> Any:
        if is_command is None:
            return self.may([word if word.__class__ is bytes else _worded(word) or b"" for word in words])
        if not is_command:
            self._protocol = int(words[0])
            self._speak(self._protocol)
            return None
        if not words:
            return self._error(_NO_COMMAND)
        first = words[0]
        if first.__class__ is not bytes and lua51.lua_type(first) == "table":  # Lua has no room for so many.
            words = tuple([first[at] for at in range(1, len(first) + 1)])
        args = [word if word.__class__ is bytes else _worded(word) for word in words]
        if None in args:
            return self._error(_NOT_WORDS)
        reply = self._call(args)
        if len(reply) > REPLY_BYTES:
            return self._error(
                b"ERR this reply is too long for a script: it has more than %d bytes" % REPLY_BYTES
            )
        kind = reply[:1]
        if kind == b":":
            return int(reply[1:-2])
        if kind == b"$":
            return False if reply[1:2] == b"-" else reply[reply.index(b"\n") + 1 : -2]
        if kind == b"+":
            return self._runtime.table_from({b"ok": reply[1:-2]})
        if kind == b"-":
            return self._error(reply[1:-2])
        if reply.count(b"\r\n") > REPLY_LINES:
            return self._error(b"ERR this reply has too many elements for a script")
        self._reader.feed(reply)
        return self._converted(self._reader.gets())

    def _error(self, text: bytes) -> Any:
        return self._runtime.table_from({b"err": text})

    def _converted(self, value: Any) -> Any:
        """A reply as Lua has it."""
        table = self._runtime.table_from
        if value is None:
            return None if self._protocol == 3 else False
        if isinstance(value, list):
            return table([self._converted(each) for each in value])
        if isinstance(value, dict):
            pairs = {self._converted(key): self._converted(each) for key, each in value.items()}
            return table({b"map": table(pairs)})
        if isinstance(value, set | frozenset):
            return table({b"set": table({self._converted(each): True for each in value})})
        if isinstance(value, float):
            return table({b"double": value})
        return value

    # -- answers

    def _encoded(self, found: Any, protocol: int) -> bytes:
        """What a script returns, as a reply."""
        self._room -= EACH_BYTES + (len(found) if isinstance(found, bytes) else 0)
        if self._room < 0:
            raise ScriptError(b"ERR the script's reply exceeds %d bytes" % ANSWER_BYTES)
        if found.__class__ is int:
            return resp.integer(max(INTEGER_MIN, min(found, INTEGER_MAX)))
        if isinstance(found, bytes):
            return replies.bulk(found)
        if found is None or found is False:
            return resp.null(protocol)
        if found is True:
            return b"#t\r\n" if protocol == 3 and self._protocol == 3 else b":1\r\n"
        if isinstance(found, float):
            return self._encoded(int(found) if math.isfinite(found) else INTEGER_MIN, protocol)
        if lua51.lua_type(found) != "table":
            return resp.null(protocol)
        return self._encoded_table(found, protocol)

    def _encoded_table(self, found: Any, protocol: int) -> bytes:
        if isinstance(text := found[b"err"], bytes):
            return replies.error(text.removeprefix(b"-"))
        if isinstance(text := found[b"ok"], bytes):
            return b"+%b\r\n" % replies.error(text)[1:-2]
        if isinstance(number := found[b"double"], int | float):
            return resp.double(float(number), protocol)
        if (held := found[b"map"]) is not None and lua51.lua_type(held) == "table":
            pairs = [[self._encoded(part, protocol) for part in pair] for pair in held.items()]
            return resp.mapping([(key, value) for key, value in pairs], protocol)
        if (held := found[b"set"]) is not None and lua51.lua_type(held) == "table":
            return resp.members([self._encoded(key, protocol) for key in held], protocol)
        parts: list[bytes] = []
        while (value := found[len(parts) + 1]) is not None:
            parts.append(self._encoded(value, protocol))
        return resp.array(parts)


def _deny(held: Any, name: Any, setting: bool) -> Any:
    """A script sees nothing of what is behind the functions that it is given."""
    raise AttributeError("not for scripts")


def _worded(held: Any) -> Any:
    """A number as commands have it; None for what is none."""
    if isinstance(held, int) and not isinstance(held, bool):
        return b"%d" % held
    return b"%.17g" % held if isinstance(held, float) else None


def _nothing(args: list[bytes]) -> bytes:
    return b"-ERR no script is running\r\n"


def _ignore(protocol: int) -> None:
    """Nobody wants to know."""


def _guarded(function: Callable[..., Any]) -> Callable[..., Any]:
    """The same, with (None, what is wrong) in place of an exception."""

    def carried_out(*arguments: Any) -> Any:
        try:
            return function(*arguments)
        except Exception as error:  # noqa: BLE001 - whatever a script may give
            return None, f"bad argument ({error})".encode()

    return carried_out
