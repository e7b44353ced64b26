"""Removes passwords from URLs before they appear in a message."""

import re

_SCHEME = re.compile(r"\s*[A-Za-z][\w+.-]*:/+")
_QUERY_SECRET = re.compile(r"([?&](?:password|ssl_password|secret|token))=[^&]*", re.IGNORECASE)


def redact_url(url: str) -> str:
    """Return `url` with its password replaced by `***`. It need not be a valid URL.

    An unescaped password may contain any character, so everything up to the last `@` counts as credentials.
    """
    url = _QUERY_SECRET.sub(r"\1=***", url)
    credentials, at, location = url.rpartition("@")
    if not at:
        return url
    scheme = found.group() if (found := _SCHEME.match(credentials)) else ""
    user, colon, _ = credentials.removeprefix(scheme).partition(":")
    # Without a colon, the only word is as likely a password as a user name.
    return f"{scheme}{user + colon if colon else ''}***@{location}"
