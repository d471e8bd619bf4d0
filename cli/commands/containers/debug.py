"""Implements `shoal debug`, which runs tools for a container whose image has none.

The tools run in a second container with its own image. This container shares the namespaces for
processes, network, hostname and IPC with the first one. The files of the first one are at /target.
"""

import contextlib
import io
import os
import shutil
import struct
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, ignore_not_found
from cli.commands.containers.container_run import AttachOptions, start_attached
from cli.commands.images.image import pull_with_progress
from cli.flags.container_options import STREAMS
from cli.output.command_helpers import CONTAINER, pass_client

TOOLS = "shoal-debug"  # name of the image that is made from this machine's busybox
LABEL = "org.shoal.debug"
_INTERPRETER = 3  # type of the ELF program header PT_INTERP, which dynamically linked programs have


@click.command(
    context_settings={"allow_interspersed_args": False},
    short_help="Run a shell with tools beside a container.",
)
@click.option(
    "--image",
    default="",
    help="Image with the tools (default: the busybox program of this machine).",
)
@click.option(
    "-u",
    "--user",
    default="0",
    show_default=True,
    metavar="NAME|UID[:GROUP|GID]",
    help="User that runs the command.",
)
@click.argument("ref", type=CONTAINER, metavar="CONTAINER")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@pass_client
def debug(client: Client, image: str, user: str, ref: str, command: tuple[str, ...]) -> int:
    """Run a shell with tools beside a running container.

    The shell, or COMMAND, shares the container's processes and network; the files of the
    container are under /target.
    """
    target = client.get(f"/containers/{ref}/json")
    if not target["State"]["Running"]:
        raise CliError(f"container {ref} is not running: start it first")
    if image and not ignore_not_found(lambda: client.get(f"/images/{image}/json")):
        pull_with_progress(client, image, err=True)
    tools = image or _tools(client)
    interactive = sys.stdin.isatty() and sys.stdout.isatty()
    created = client.post("/containers/create", _request(target, tools, user, command, interactive))
    return start_attached(client, created["Id"], AttachOptions(STREAMS, interactive))


def _link_command(target: dict[str, Any]) -> str:
    """Return a shell command that creates /target. Process 1 may not be the container's."""
    mode = target["HostConfig"].get("PidMode") or ""
    if mode.startswith("container:"):  # the API does not tell its PID in that namespace
        return "echo 'No /target, as the PID namespace is shared: use /proc/PID/root' >&2"
    return f"ln -sfn /proc/{target['State']['Pid'] if mode == 'host' else 1}/root /target"


def _request(
    target: dict[str, Any], image: str, user: str, command: tuple[str, ...], tty: bool
) -> dict[str, Any]:
    shared = f"container:{target['Id']}"
    return {
        "Image": image,
        # The container creates the link /target when it starts, because images do not have it.
        "Entrypoint": ["/bin/sh", "-c", f'{_link_command(target)}; exec "$@"', "debug"],
        "Cmd": list(command) or ["/bin/sh"],
        "User": user,
        "Tty": tty,
        "OpenStdin": True,
        "StdinOnce": True,
        "AttachStdin": True,
        "AttachStdout": True,
        "AttachStderr": True,
        "Labels": {LABEL: target["Id"]},
        "HostConfig": {
            "AutoRemove": True,
            "PidMode": shared,
            "NetworkMode": shared,
            "IpcMode": shared,
            "UTSMode": shared,
            "CapAdd": ["SYS_PTRACE"],  # needed to inspect processes and /proc/1/root
        },
    }


def _tools(client: Client) -> str:
    """Return the name of an image with busybox. Create it from this machine's busybox if needed.

    Raises CliError.
    """
    with contextlib.suppress(ApiError):
        client.get(f"/images/{TOOLS}/json")
        return TOOLS
    if (architecture := client.get("/info")["Architecture"]) != os.uname().machine:
        raise CliError(f"this host has no busybox for {architecture}: add --image busybox")
    found = shutil.which("busybox")
    if found is None or not is_static_binary(Path(found).read_bytes()):
        raise CliError("this host has no static busybox: install busybox-static, or use --image")
    query: dict[str, object] = {"fromSrc": "-", "repo": TOOLS, "changes": 'CMD ["/bin/sh"]'}
    for item in client.stream_json(
        "POST",
        "/images/create",
        body=busybox_archive(Path(found)),
        query=query,
        content_type="application/x-tar",
    ):
        if "error" in item:
            raise CliError(str(item["error"]))
    return TOOLS


def is_static_binary(program: bytes) -> bool:
    """Whether a program is a 64-bit ELF file that needs no shared libraries."""
    if program[:5] != b"\x7fELF\x02":
        return False
    (offset,) = struct.unpack_from("<Q", program, 32)
    size, count = struct.unpack_from("<HH", program, 54)
    kinds = [struct.unpack_from("<I", program, offset + n * size)[0] for n in range(count)]
    return _INTERPRETER not in kinds


def busybox_archive(busybox: Path) -> bytes:
    """Return a tar archive with busybox, and a link for each of its commands."""
    listed = subprocess.run([busybox, "--list"], capture_output=True, check=True).stdout
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name in ("bin", "etc", "tmp", "root"):
            directory = tarfile.TarInfo(name)
            directory.type, directory.mode = tarfile.DIRTYPE, 0o1777 if name == "tmp" else 0o755
            tar.addfile(directory)
        _add(tar, "bin/busybox", busybox.read_bytes(), 0o755)
        _add(tar, "etc/passwd", b"root:x:0:0:root:/root:/bin/sh\n", 0o644)
        for name in sorted(set(listed.decode().split()) - {"busybox"}):
            link = tarfile.TarInfo(f"bin/{os.path.basename(name)}")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(link)
    return out.getvalue()


def _add(tar: tarfile.TarFile, name: str, data: bytes, mode: int) -> None:
    member = tarfile.TarInfo(name)
    member.size, member.mode = len(data), mode
    tar.addfile(member, io.BytesIO(data))
