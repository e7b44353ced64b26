"""The cluster's function libraries, loaded on demand into this node's Lua interpreter."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from comity.node.runtime.context import NodeContext
from comity.store.scripts.libraries import Library
from comity.store.scripts.lua import Lua, Program, ScriptError
from comity.store.work_commands import names_work_command


@dataclass(eq=False)
class FunctionLibraries:
    """A cache of the loaded libraries, in which FCALL looks up functions."""

    context: NodeContext
    lua: Lua
    sources: Callable[[], Mapping[str, bytes]]
    """Returns the source code of each library in the catalogue, by name."""
    _libraries: dict[str, Library] = field(default_factory=dict)
    _programs: dict[bytes, Program] = field(default_factory=dict)
    """The functions of all libraries, by lower-case name."""
    _loaded_sources: Mapping[str, bytes] = field(default_factory=dict)

    @property
    def libraries(self) -> dict[str, Library]:
        """The current libraries by name. Reading this loads any that have changed."""
        self._refresh()
        return self._libraries

    def _refresh(self) -> None:
        codes = self.sources()
        if codes is not self._loaded_sources:
            if codes != self._loaded_sources:
                self.lua.retain_libraries(codes.values())
                known, self._libraries = self._libraries, {}
                for name, code in codes.items():
                    loaded = known.get(name)
                    self._libraries[name] = (
                        loaded if loaded and loaded.code == code else self._load(name, code)
                    )
                self._programs = {
                    name.encode().lower(): Program(
                        name.encode(),
                        library.code,
                        True,
                        function.flags,
                        True,
                        takes_work=names_work_command(library.code),
                    )
                    for library in reversed(self._libraries.values())
                    for name, function in library.functions.items()
                }
            self._loaded_sources = codes

    def _load(self, name: str, code: bytes) -> Library:
        try:
            return Library(name, code, self.lua.load(code, known=True))
        except ScriptError as error:  # It did load on the node that received it.
            self.context.log_event("library cannot be loaded", library=name, reason=str(error))
            return Library(name, code, {})

    def find(self, name: bytes) -> Program | None:
        """Return the function with this name, ignoring case, or None."""
        self._refresh()
        return self._programs.get(name.lower())
