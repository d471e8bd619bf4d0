"""Sends the files of a built image to the client, for `--output` with a tar or a directory."""

import os
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from common.errors import Invalid, NotSupported
from node.buildkit.filesync import ASK, DATA, END, ERROR
from node.buildkit.messages import SEND_FILES, SEND_TAR
from node.buildkit.session import BuildKitSession
from worker.builder.file_tree import FileEntry, open_entry, open_file, walk
from worker.engine.filesystem.tar_pipe import run_in_thread, stream_from_thread
from worker.engine.filesystem.tar_writer import build_tar_header, pack_root, to_go_file_mode

_IMAGES = ("moby", "image")
_CHUNK = 1 << 20
# Name of the gRPC metadata that says to which of the client's outputs a call belongs.
_NUMBER = "buildkit-attachable-exporter-id"


class BuildOutputs(NamedTuple):
    """The outputs that a client asks for.

    `image` has the attributes of the image to keep. It is None if no image is kept. `others` has
    the other outputs: position in the client's list of outputs -> "tar" or "local".
    """

    image: Mapping[str, str] | None
    others: Mapping[int, str]

    async def send(self, session: BuildKitSession, root: int) -> None:
        """Send the files below the open directory `root` to all outputs in `others`.

        Raises Invalid, Unavailable.
        """
        for number, kind in self.others.items():
            send = _send_tar if kind == "tar" else _send_directory
            await send(session, number, root)


def parse_outputs(given: Sequence[Mapping[str, Any]]) -> BuildOutputs:
    """Return the outputs in a client's request. Raises NotSupported."""
    names: list[str] = []
    image, others = None, {}
    for number, one in enumerate(given):
        if any(name.startswith("annotation") for name in one["attrs"]):
            raise NotSupported("--annotation is not supported: use --label")
        if one["type"] in _IMAGES:
            names += filter(None, one["attrs"].get("name", "").split(","))
            image = {**one["attrs"], "name": ",".join(dict.fromkeys(names))}
        elif one["type"] in ("tar", "local"):
            others[number] = one["type"]
        else:
            raise NotSupported(
                f"--output type={one['type']} is not supported, only image, local and tar"
            )
    return BuildOutputs(image, others)


async def _send_tar(session: BuildKitSession, number: int, root: int) -> None:
    async with session.open_stream(SEND_TAR, [(_NUMBER, str(number))]) as stream:
        async for chunk in stream_from_thread(partial(pack_root, root)):
            await stream.send_message({"data": chunk})
        await stream.end()
        while await stream.recv_message() is not None:
            pass


async def _send_directory(session: BuildKitSession, number: int, root: int) -> None:
    """Send the client a list of all files, and then the contents of the files that it requests.

    The receiving side of this protocol is `filesync.stream_directory_tar`.
    """
    files = await run_in_thread(partial(_file_list, root))
    async with session.open_stream(SEND_FILES, [(_NUMBER, str(number))]) as stream:
        for file in files:
            await stream.send_message({"stat": file})
        await stream.send_message({})
        while (packet := await stream.recv_message()) is not None:
            if packet["type"] == ERROR:
                raise Invalid(f"the client refuses: {packet['data'].decode(errors='replace')}")
            if packet["type"] == ASK and packet["id"] < len(files):
                await _send_file(stream, packet["id"], root, files[packet["id"]]["path"])
            elif packet["type"] == END:
                await stream.send_message({"type": END}, end=True)


def _file_list(root: int) -> list[dict[str, Any]]:
    """Return descriptions of all files except sockets. Directories come before their contents.

    Call it in a thread: it blocks.
    """
    found = []
    for entry in walk(FileEntry("", root, os.fstat(root))):
        member = build_tar_header(entry.fd, entry.info, entry.path) if entry.path else None
        if member is None:
            continue
        info = entry.info
        found.append(
            {
                "path": entry.path,
                "mode": to_go_file_mode(info.st_mode),
                "size": member.size,
                "changed": info.st_mtime_ns,
                "link": member.linkname,
                "major": member.devmajor,
                "minor": member.devminor,
            }
        )
    return found


async def _send_file(stream: Any, number: int, root: int, path: str) -> None:
    def begin() -> Any:
        with open_entry(root, path) as entry:
            return open_file(entry.fd)

    file = await run_in_thread(begin)
    try:
        while data := await run_in_thread(partial(file.read, _CHUNK)):
            await stream.send_message({"type": DATA, "id": number, "data": data})
    finally:
        file.close()
    await stream.send_message({"type": DATA, "id": number})
