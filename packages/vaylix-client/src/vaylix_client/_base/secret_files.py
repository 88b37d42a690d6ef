"""Files that hold a password or a token."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from vaylix_client._base.local_paths import local_path
from vaylix_client._base.os_errors import describe_os_error, is_from_system
from vaylix_client.errors import ConfigurationError, unusable_file
from vaylix_protocol.text_files import TextFileError, read_secret

if TYPE_CHECKING:
    from pathlib import Path


def secret_in(file: str | Path, kind: str = "password") -> str:
    """Return the first line of a file. Raise `ConfigurationError`."""
    path, name = local_path(file, f"the {kind} file"), f"the {kind} file {file}"
    try:
        with path.open("rb") as stream:
            return read_secret(stream, name, kind)
    except TextFileError as error:
        raise unusable_file(str(error)) from None
    except OSError as error:
        if not is_from_system(error):
            raise
        why = f"{name}: {describe_os_error(error)}"
        raise unusable_file(why, "give the path of a file that can be read") from error


@dataclass(eq=False)
class TokenFile:
    """A file whose token another program replaces. Threads may share it."""

    path: Path
    _token: str = field(default="", repr=False)

    def read(self) -> str:
        """Return the token. Raise `ConfigurationError` if the file has never had one."""
        try:
            self._token = secret_in(self.path, "token")
        except ConfigurationError:
            # The file may be missing or empty while it is replaced.
            if not self._token:
                raise
        return self._token
