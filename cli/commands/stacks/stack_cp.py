"""Implements `shoal stack cp`, which copies files between this machine and a task on any node."""

import contextlib
import os
import stat
import sys
import tarfile
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.client.exec_stream import ExecStream
from cli.commands.containers.container_files import parse_container_path
from cli.commands.services import service_exec
from cli.commands.stacks.stack_exec import resolve_service
from cli.output.command_helpers import pass_client
from cli.waiting.download import CHUNK, save_archive, show_copy_progress


@click.command()
@click.argument("stack")
@click.argument("source")
@click.argument("target")
@pass_client
def cp(client: Client, stack: str, source: str, target: str) -> None:
    """Copy files or directories to or from a service.

    One of SOURCE and TARGET is SERVICE:PATH. Files are copied from the service's first running
    task, and to all of them; SERVICE.2:PATH means only the task in slot 2. With PATH/., copy only
    the contents of a directory. With -, read or write a tar archive.

    In a task, new files belong to the service's user, or if it has none, to the owner of their
    directory. Replaced files keep their owner and mode. A mounted file is written into.
    """
    if not source or not target:
        raise click.UsageError("a path is empty; for the current directory, write .")
    match parse_container_path(source), parse_container_path(target):
        case (service, path), None:
            ref = resolve_service(client, stack, service)
            id = create_transfer(client, ref, "copy-from", path=path)
            with contextlib.closing(ExecStream(client, id)) as stream:
                save_archive(stream, path, target)
        case None, (service, path):
            _copy_in(client, source, resolve_service(client, stack, service), path)
        case _:
            raise click.UsageError(
                "give SERVICE:PATH for one side, and a local path or - for the other"
            )


def create_transfer(client: Client, ref: str, kind: str, **query: object) -> str:
    """Return the id of a new transfer with SERVICE[.SLOT|.NODE]. Raises CliError."""
    service, task = service_exec.parse_task_ref(ref)
    return str(client.call("POST", f"/services/{service}/{kind}", query=task | query)["Id"])


def _copy_in(client: Client, source: str, ref: str, path: str) -> None:
    refs = [ref] if "." in ref else _running_tasks(client, ref) or [ref]
    if source != "-" and not (os.path.isfile(source) or os.path.isdir(source)):
        raise CliError(f"{source}: there is no such file or directory")
    if source == "-":
        if sys.stdin is None or sys.stdin.isatty():
            raise click.UsageError("send a tar archive to standard input")
        if len(refs) > 1:
            raise CliError(f"standard input can go to only one task; write {refs[0]}:{path}")
        path = f"{path.rstrip('/')}/"
    for one in refs:
        _upload(client, source, one, path)


def _running_tasks(client: Client, service: str) -> list[str]:
    tasks = client.get("/tasks", filters={"service": [service], "desired-state": ["running"]})
    running = (one for one in tasks if one["Status"]["State"] in ("starting", "running"))
    return sorted({f"{service}.{one.get('Slot') or one['NodeID']}" for one in running})


def _upload(client: Client, source: str, ref: str, path: str) -> None:
    is_directory = source != "-" and os.path.isdir(source)
    id = create_transfer(client, ref, "copy-to", path=path, directory=is_directory)
    stream = ExecStream(client, id)
    with contextlib.closing(stream), show_copy_progress(f"{ref}:{path}") as count:
        name = os.fsdecode(stream.read()).removeprefix("/")
        if source != "-":
            _pack(source, name, lambda data: stream.write(count(data)))
        else:
            while data := sys.stdin.buffer.read(CHUNK):
                stream.write(count(data))
        stream.wait_for_exit()


class _UploadArchive(tarfile.TarFile):
    """An archive without sockets and devices, which a task does not take."""

    def add(self, name: Any, *args: Any, **options: Any) -> None:
        mode = os.lstat(name).st_mode
        if stat.S_ISSOCK(mode) or stat.S_ISCHR(mode) or stat.S_ISBLK(mode):
            click.echo(f"Warning: {name!r} is left out: it is a socket or a device", err=True)
        else:
            super().add(name, *args, **options)


def _round_time(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.mtime = int(member.mtime)  # a fraction needs a second header
    return member


def _pack(source: str, name: str, write: Callable[[bytes], None]) -> None:
    """Pass a tar of `source` to `write`. Without `name`, it keeps its own. Raises CliError."""

    own = os.path.basename(source.rstrip("/"))
    out: Any = SimpleNamespace(write=write)
    sizes: dict[str, Any] = {"bufsize": CHUNK, "copybufsize": CHUNK}
    try:
        with _UploadArchive.open(fileobj=out, mode="w|", **sizes) as archive:
            name = name or ("." if own in ("", "..") else own)
            archive.add(os.path.realpath(source), name, filter=_round_time)
    except OSError as error:
        reason = error.strerror or error
        raise CliError(f"cannot read {error.filename or source}: {reason}") from error
