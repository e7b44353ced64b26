"""The tests `=~`, `match` and `search`, which RE2 runs in linear time.

They count the work of the worst case, so that it depends neither on RE2's version nor on what it has cached.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from comity.store.errors import CommandError, LimitError
from comity.store.types.json.regex_syntax import Regex, translate
from comity.store.types.json.selectors import Constant, Operand, Walk

OPERATOR = "=~"
REGEX_FUNCTIONS = ("match", "search")

VISITS_PER_COMPILATION, VISITS_PER_CHARACTER, VISITS_PER_SIZE = 256, 16, 8
VISITS_PER_STRING = 8
STEPS_PER_VISIT = 32
MAX_STEPS = 1 << 23
"""The size of an expression times the bytes of one string. Nothing can interrupt that work."""
MAX_KEPT_MATCHERS = 16
"""One evaluation of a path keeps this many compiled expressions."""
MEMORY_BYTES = 1 << 20
"""Several times what the largest program needs. The rest is a cache, without which RE2 is only slower."""

STRING_TOO_LONG = b"ERR this regular expression can test strings of at most %d bytes"
NEEDS_ASCII = rb"ERR \w and \b are not supported on strings that are not ASCII; list the letters in brackets"


def _compiled(regex: Regex) -> Any:
    try:
        import re2
    except ImportError as error:  # An error reply would let this replica diverge from the others.
        raise OSError("the package google-re2 cannot be loaded; reinstall comity") from error
    options = re2.Options()
    options.max_mem, options.log_errors = MEMORY_BYTES, False
    return re2.compile(regex.text.encode(), options)


@dataclass(frozen=True, slots=True)
class RegexTest:
    """Holds if any string of `subject` matches any string of `pattern`. Only `match` needs all of it to."""

    name: str
    subject: Operand
    pattern: Operand

    def __post_init__(self) -> None:
        """Raise `CommandError` for an unsupported constant, whatever the document."""
        if isinstance(self.pattern, Constant) and isinstance(self.pattern.value, str):
            self._translated(self.pattern.value)

    def holds(self, current: Any, walk: Walk) -> bool:
        """See `selectors.Test`."""
        subjects = [each for each in self.subject.values(current, walk) if each.__class__ is str]
        for pattern in self.pattern.values(current, walk) if subjects else ():
            if pattern.__class__ is str:
                if (matches := walk.matchers.get((self.name, pattern))) is None:
                    if len(walk.matchers) == MAX_KEPT_MATCHERS:
                        walk.matchers.popitem()
                    matches = walk.matchers[self.name, pattern] = self._matcher(pattern, walk)
                if any(matches(subject, walk) for subject in subjects):
                    return True
        return False

    def _translated(self, pattern: str) -> Regex:
        return translate(pattern, "\n" if self.name == OPERATOR else "\n\r")

    def _matcher(self, pattern: str, walk: Walk) -> Callable[[str, Walk], bool]:
        regex = self._translated(pattern)
        walk.visit(
            VISITS_PER_COMPILATION + VISITS_PER_CHARACTER * len(pattern) + VISITS_PER_SIZE * regex.size
        )
        program = _compiled(regex)
        find = program.fullmatch if self.name == "match" else program.search

        def matches(subject: str, walk: Walk) -> bool:
            if regex.needs_ascii and not subject.isascii():
                raise CommandError(NEEDS_ASCII)
            text = subject.encode()
            if (steps := regex.size * len(text)) > MAX_STEPS:
                raise LimitError(STRING_TOO_LONG % (MAX_STEPS // regex.size))
            walk.visit(VISITS_PER_STRING + steps // STEPS_PER_VISIT)
            return find(text) is not None

        return matches
