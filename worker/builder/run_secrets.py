"""Gets the secrets for `RUN --mount=type=secret`.

The secrets are not stored in layers, in the build cache or in the image's history.
"""

import contextlib
from collections.abc import Iterable
from typing import NamedTuple

from common.errors import Invalid
from worker.builder.build_request import BuildSession
from worker.dockerfile.run_mount import Mount
from worker.engine.model.container import TmpfsFile


class RunSecrets(NamedTuple):
    """The secrets of one command: files, their contents, and variables."""

    files: tuple[TmpfsFile, ...] = ()
    contents: tuple[bytes, ...] = ()
    variables: dict[str, str] = {}  # noqa: RUF012  never changed


async def fetch_secrets(mounts: Iterable[Mount], client: BuildSession) -> RunSecrets:
    """Get the secrets for `mounts` from the client.

    Raises Invalid if a required secret is missing, or if its content cannot be the value of an
    environment variable.
    """
    files, contents, variables = [], [], {}
    for mount in mounts:
        options = mount.options
        data = await client.secret(options["id"])
        if data is None and options.get("required", "false") != "false":
            raise Invalid(f"secret {options['id']}: not found: give it with --secret")
        if name := options.get("env"):
            variables[name] = _text(data or b"", options["id"])
        if data is not None and "target" in options:
            files.append(_point(options))
            contents.append(data)
    return RunSecrets(tuple(files), tuple(contents), variables)


def _text(data: bytes, id: str) -> str:
    """Return a secret's value for a variable. Raises Invalid."""
    if b"\0" not in data:
        with contextlib.suppress(UnicodeDecodeError):
            return data.decode()
    raise Invalid(f"secret {id}: its value is not a text; mount it as a file, with target=PATH")


def _point(options: dict[str, str]) -> TmpfsFile:
    uid, gid = int(options.get("uid") or "0"), int(options.get("gid") or "0")
    mode = int(options.get("mode") or "0400", 8)
    return TmpfsFile(options["target"], uid, gid, mode & 0o777)
