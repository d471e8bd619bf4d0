"""Gets the Dockerfile and the build context from the client."""

from collections.abc import AsyncIterator, Collection, Mapping

import msgspec

from common.docker.dockerignore import dockerignore_names, parse_patterns
from common.errors import Invalid
from node.buildkit import filesync
from node.buildkit.progress import BuildProgress
from node.buildkit.session import BuildKitSession, BuildKitSessions
from worker.builder.build_context import DEFAULT
from worker.builder.build_request import Ask, normalize_context_name
from worker.dockerfile.parser import decode_utf8

# Clients use an address with this prefix for a tar that their user passed to the build command.
UPLOADED = "http://buildkit-session/"
_CONTEXT, _DOCKERFILE = "context", "dockerfile"  # the clients' names for these directories


class ContextLocation(msgspec.Struct, frozen=True, kw_only=True):
    """Describes where the client offers a build's files.

    `own` is the id of the build's session. `shared` maps a directory to the id of a session that
    several builds use. `uploaded` is the address of a tar with all files. `named` maps names in the
    Dockerfile to additional directories.
    """

    own: str
    shared: Mapping[str, str] = {}
    uploaded: str = ""
    named: Mapping[str, str] = {}

    async def session(self, sessions: BuildKitSessions, directory: str) -> BuildKitSession:
        """Return the client's session that offers the files of this directory.

        Raises Unavailable if the client does not open the session in time.
        """
        return await sessions.get(self.shared.get(directory) or self.own)


async def stream_uploaded_context(
    place: ContextLocation, sessions: BuildKitSessions
) -> AsyncIterator[bytes]:
    """Return the tar that contains all files. Raises Unavailable."""
    path = place.uploaded.removeprefix(UPLOADED.rstrip("/"))
    return filesync.stream_uploaded_tar(await sessions.get(place.own), path)


async def fetch_build_inputs(
    place: ContextLocation, file: str, sessions: BuildKitSessions, progress: BuildProgress
) -> tuple[str, Ask]:
    """Return the text of the Dockerfile `file`, and a function that gets the files of the context.

    Raises Invalid, Unavailable.
    """
    async with progress.step(f"[internal] load build definition from {file}"):
        text, ignored = await _definition(await place.session(sessions, _DOCKERFILE), file)
    async with progress.step("[internal] load .dockerignore"):
        return text, await _context_fetcher(
            await place.session(sessions, _CONTEXT), _CONTEXT, ignored
        )


async def named_contexts(place: ContextLocation, sessions: BuildKitSessions) -> dict[str, Ask]:
    """Return functions that get the files of the additional directories, by name.

    Raises Invalid, Unavailable.
    """
    return {
        normalize_context_name(name): await _context_fetcher(
            await place.session(sessions, directory), directory
        )
        for name, directory in place.named.items()
    }


async def _context_fetcher(
    session: BuildKitSession, directory: str, left_out: list[str] | None = None
) -> Ask:
    ignored = await _listing(session, directory) if left_out is None else left_out

    def ask(paths: Collection[str]) -> AsyncIterator[bytes]:
        return filesync.stream_directory_tar(
            session, directory, ignored, () if "." in paths else paths
        )

    return ask


async def _definition(session: BuildKitSession, file: str) -> tuple[str, list[str] | None]:
    """Return the Dockerfile's text, and the patterns of its own ignore file (None: it has none)."""
    listing, other = dockerignore_names(file)[0], file.lower() if file == DEFAULT else file
    found = await filesync.read_files(session, _DOCKERFILE, {file, other, listing})
    data = found.get(file, found.get(other))
    if data is None:
        raise Invalid(f"failed to read dockerfile: open {file}: no such file or directory")
    text = decode_utf8(file, data)
    if not text.strip():
        raise Invalid(f"the Dockerfile ({file}) cannot be empty")
    return text, _patterns(listing, found[listing]) if listing in found else None


async def _listing(session: BuildKitSession, directory: str) -> list[str]:
    """Return the patterns of the directory's .dockerignore file."""
    (name,) = set(dockerignore_names(""))
    found = await filesync.read_files(session, directory, [name])
    return _patterns(name, found.get(name, b""))


def _patterns(name: str, data: bytes) -> list[str]:
    try:
        return parse_patterns(decode_utf8(name, data))
    except ValueError as error:
        raise Invalid(f"{name}: {error}") from error
