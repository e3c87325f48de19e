"""TLS certificates and tokens. Their files are reloaded for each connection, to support credential rotation."""

import os
import ssl
import weakref
from dataclasses import dataclass
from pathlib import Path

TOKEN_BYTES_MAX = 2048

File = str | os.PathLike[str]

_FILES = ("ca.crt", "tls.crt", "tls.key")
# The context settings that an application may change after calling `certificates`. A reload preserves these settings.
_SETTINGS = ("check_hostname", "verify_mode", "verify_flags", "options", "minimum_version", "maximum_version")


@dataclass(frozen=True)
class _Source:
    directory: Path
    contents: list[bytes]
    trusted: list[bytes]


_sources: weakref.WeakKeyDictionary[ssl.SSLContext, _Source] = weakref.WeakKeyDictionary()


def certificates(directory: str) -> ssl.SSLContext:
    """Return a TLS context for a directory created by `tollkeeper cert client`.

    The directory must contain `ca.crt`, `tls.crt` and `tls.key`. When these files change, clients use the new
    certificates for new connections. Raises `OSError` if a file is unreadable or invalid.
    """
    folder = Path(directory).absolute()
    contents = _contents(folder)
    context = ssl.create_default_context(cafile=folder / "ca.crt")
    context.load_cert_chain(folder / "tls.crt", folder / "tls.key")
    _sources[context] = _Source(folder, contents, context.get_ca_certs(binary_form=True))
    return context


class Credentials:
    """The TLS context and token that a client authenticates with.

    If a reload fails, the last good values stay in use.
    """

    def __init__(self, tls: ssl.SSLContext | None, token: str | None, token_file: File | None) -> None:
        if token and token_file:
            raise ValueError("give `token` or `token_file`, but not both")
        self._token_file = Path(token_file).absolute() if token_file else None
        self.tls, self.token = tls, _read_token(self._token_file) if self._token_file else token

    def renew(self) -> Exception | None:
        """Reload the files. Return the error if a file is unusable, as can happen during a rotation, or else None."""
        problem = None
        try:
            self.tls = self.tls and _renewed(self.tls)
        except OSError as error:
            problem = error
        try:
            self.token = _read_token(self._token_file) if self._token_file else self.token
        except (OSError, ValueError) as error:
            return error
        return problem


def _contents(directory: Path) -> list[bytes]:
    return [(directory / name).read_bytes() for name in _FILES]


def _renewed(old: ssl.SSLContext) -> ssl.SSLContext:
    """Return a new context if the files have changed. Never modify `old`, which other threads may be using."""
    source = _sources.get(old)
    if not source or _contents(source.directory) == source.contents:
        return old
    new = certificates(str(source.directory))
    for name in _SETTINGS:
        setattr(new, name, getattr(old, name))
    for added in set(old.get_ca_certs(binary_form=True)) - set(source.trusted):
        new.load_verify_locations(cadata=added)
    return new


def _read_token(file: Path) -> str:
    token = file.read_text(encoding="utf-8-sig").strip()
    if not 0 < len(token.encode()) <= TOKEN_BYTES_MAX:
        raise ValueError(f"{file} must have a token of 1 to {TOKEN_BYTES_MAX} bytes")
    return token
