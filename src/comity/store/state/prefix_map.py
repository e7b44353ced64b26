"""A mapping that finds the keys with which a name starts."""

from collections import Counter


class PrefixMap[V]:
    """Values by prefix. A search costs one lookup for each distinct length of the prefixes."""

    def __init__(self) -> None:
        self._values: dict[bytes, V] = {}
        self._lengths: Counter[int] = Counter()

    def __len__(self) -> int:
        return len(self._values)

    def __getitem__(self, prefix: bytes) -> V:
        return self._values[prefix]

    def __delitem__(self, prefix: bytes) -> None:
        del self._values[prefix]
        self._lengths[len(prefix)] -= 1
        if not self._lengths[len(prefix)]:
            del self._lengths[len(prefix)]

    def setdefault(self, prefix: bytes, value: V) -> V:
        """Return the value of a prefix, which becomes `value` if it has none."""
        self._lengths[len(prefix)] += prefix not in self._values
        return self._values.setdefault(prefix, value)

    def prefixes_of(self, name: bytes) -> list[bytes]:
        """Return the prefixes with which `name` starts."""
        return [name[:size] for size in self._lengths if size <= len(name) and name[:size] in self._values]
