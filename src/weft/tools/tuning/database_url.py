"""The URL of a study in a database: a SQLAlchemy URL, optionally followed by ``#NAME``."""

from __future__ import annotations

import re
from urllib.parse import unquote, unquote_plus

from weft.utils.safe_text import hide_option, hide_passwords
from weft.utils.secret_names import HIDDEN

# As in SQLAlchemy, the user name ends at ":" and the password at "@". Both may contain "#" and "?".
_CREDENTIALS = re.compile(r".*?://(?:[^:/]*(?::[^@]*)?@)?", re.DOTALL)
# A "#" that is followed by another query parameter belongs to the query.
_NAME_MARK = re.compile(r"#(?!.*&\w+=)")
# Up to the last "@" before the query's first value, in case the password contains an unescaped "@".
_PASSWORD = re.compile(r"^(.*?://[^:/]*:)([^@]*(?:@(?:(?!\?\w+=)[^@])*)*)(?=@)", re.DOTALL)
_PARAMETER = re.compile(r"(?<=[?&])([^=&?]+)=([^&]*)")


class DatabaseURL:
    """A parsed ``--study`` URL.

    Attributes:
        address: The URL for SQLAlchemy.
        name: The name of the study, or an empty string.
        shown: The whole URL without passwords.
    """

    def __init__(self, url: str) -> None:
        credentials = _CREDENTIALS.match(url)
        mark = _NAME_MARK.search(url, credentials.end() if credentials else 0)
        self.address, self.name = (url[: mark.start()], url[mark.end() :]) if mark else (url, "")
        self._secrets: list[str] = []
        self.shown = _PARAMETER.sub(self._hide_parameter, _PASSWORD.sub(self._hide_password, url))

    def _hide_password(self, found: re.Match[str]) -> str:
        self._secrets += [found[2], unquote(found[2])]
        return found[1] + HIDDEN

    def _hide_parameter(self, found: re.Match[str]) -> str:
        value = unquote_plus(found[2])  # may be a whole connection string, as in odbc_connect
        if hide_option(unquote_plus(found[1]), value) == value:
            return found[0]
        self._secrets += [found[2], value]
        return f"{found[1]}={HIDDEN}"

    def redact(self, text: str) -> str:
        """Return ``text`` with this URL's passwords hidden.

        Parts of a password are hidden too, because a database driver that misparses the URL may quote them as a host or
        port in its error message.
        """
        parts = {part for secret in self._secrets for part in (secret, *re.split(r"[@:/?#]", secret)) if part}
        for part in sorted(parts, key=len, reverse=True):
            text = re.sub(rf"(?<!\w){re.escape(part)}(?!\w)", HIDDEN, text)
        return hide_passwords(text)
