"""An MkDocs hook for links to `src/` and the changelog, which have no target on the site.

Each such link is replaced by its text. A link to a missing file is a warning, which fails a strict build.
"""

import logging
import re
from pathlib import Path
from typing import Any

SOURCE_LINK = re.compile(r"\[([^\[\]]+)\]\(((?:\.\./)+(?:src/[^)#\s]*|CHANGELOG\.md))(?:#[^)\s]*)?\)")

# MkDocs counts only the warnings of loggers below "mkdocs".
log = logging.getLogger("mkdocs.hooks.source_links")


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    """Return the page's Markdown without its source links."""
    folder = Path(page.file.abs_src_path).parent

    def unlink(link: re.Match[str]) -> str:
        text, target = link.groups()
        if not (folder / target).exists():
            log.warning("%s links to %s, which does not exist", page.file.src_uri, target)
        return text

    return SOURCE_LINK.sub(unlink, markdown)
