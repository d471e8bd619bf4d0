"""Gives a case of `dockerfiles` to a daemon, and returns what a user sees of the images."""

import io
import os
import shutil
import tarfile
import tempfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from click.testing import CliRunner

from cli.client.client import Client
from cli.commands.images.build import build as shoal_build
from lab.cluster import Cluster
from lab.machine import Machine
from tests.support.finders.compare.differences import differences
from tests.support.finders.compare.dockerfiles import ARCHIVES, CONTEXT, generate
from tests.support.lab.docker_cli import NEWEST, Docker

__all__ = ["MACHINES", "compare", "generate", "observe", "smaller", "text"]

MACHINES = 1
# What the engine adds to a container, and the base image's programs, which differ between machines.
_NOT_BUILT = (
    ".dockerenv", "dev", "proc", "sys", "etc/hosts", "etc/hostname", "etc/resolv.conf", "etc/mtab",
    "v", "bin", "lib", "lib64",
)  # fmt: skip


def text(case: dict[str, Any]) -> str:
    return "\n".join([*case["lines"], f"# {case['client']} {case['options']} {case['builds']}"])


def smaller(case: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the case with one thing left out."""
    for part in ("builds", "options", "lines"):
        for at in reversed(range(len(case[part]))):
            yield case | {part: case[part][:at] + case[part][at + 1 :]}


def compare(case: dict[str, Any], docker: dict[str, Any], shoal: dict[str, Any]) -> list[str]:
    return differences(text(case), docker, shoal)


def observe(case: dict[str, Any], cluster: Cluster, *, is_oracle: bool) -> dict[str, Any]:
    """Build the case. The oracle uses no cache, so a stale result of Shoal's is a difference."""
    machine, seen, files = cluster.machines[0], {}, dict(CONTEXT)
    with tempfile.TemporaryDirectory() as home:
        context, dockerfile = Path(home, "context"), Path(home, "Dockerfile")
        dockerfile.write_text("\n".join(case["lines"]) + "\n")
        words = ["-t", "case", "-f", str(dockerfile), *case["options"], str(context)]
        for number, changes in enumerate(case["builds"], 1):
            files |= changes
            _write_context(context, files)
            if is_oracle or case["client"] == "docker":
                docker = Docker(str(NEWEST), machine, Path(home))
                done = docker.run("build", "-q", *["--no-cache"] * is_oracle, *words)
                failed, output = done.returncode != 0, done.stderr
            else:
                client = Client(machine.host)
                result = CliRunner().invoke(shoal_build, words, obj=client, standalone_mode=False)
                failed = bool(result.exit_code or result.return_value)
                output = f"{result.output}\n{result.exception or ''}"
            last = output.strip().rpartition("\n")[2]
            seen[f"build {number}"] = {"error": last or "?"} if failed else _image(machine)
    return seen


def _image(machine: Machine) -> dict[str, Any]:
    image = machine.api.get("/images/case/json")
    config = image["Config"] | {"Author": image.get("Author"), "ArgsEscaped": None, "Image": None}
    config["Env"] = sorted(config["Env"])
    seen = {f"config {name}": value for name, value in config.items() if value}
    body = {"Image": "case", "Entrypoint": ["true"], "WorkingDir": "/", "User": "0"}
    container = f"/containers/{machine.api.post('/containers/create', body)['Id']}"
    archive = Client(machine.host).open("GET", f"{container}/export").read()
    machine.api.delete(container, v=True)
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        names: dict[str, list[str]] = {}
        for member in tar:
            if not any(f"{member.name}/".startswith(f"{other}/") for other in _NOT_BUILT):
                first = member.linkname if member.islnk() else member.name
                names.setdefault(first, []).append(member.name)
        for first, same in names.items():
            member = tar.getmember(first)
            content = tar.extractfile(member) if member.isreg() else None
            what = _content(content.read()) if content else _kind(member)
            linked = f" = {sorted(same)}" if len(same) > 1 else ""
            for name in same:
                seen[f"/{name}"] = f"{member.mode:o} {member.uid}:{member.gid} {what}{linked}"
    return seen


def _content(data: bytes) -> str:
    return repr(data) if len(data) < 1000 else f"{len(data)} bytes, CRC {zlib.crc32(data)}"


def _kind(member: tarfile.TarInfo) -> str:
    if member.issym():
        return f"-> {member.linkname}"
    return "directory" if member.isdir() else f"type {member.type.decode()}"


def _write_context(context: Path, files: dict[str, str]) -> None:
    shutil.rmtree(context, ignore_errors=True)
    context.mkdir()
    for name, what in files.items():
        path, (first, _, rest) = context / name, what.partition(" ")
        if first == "->":
            path.symlink_to(rest)
        elif first == "=>":
            path.hardlink_to(context / rest)
        elif first == "tar":
            path.write_bytes(_archive(ARCHIVES[rest]))
            path.chmod(0o644)
        elif what:
            path.mkdir() if first.endswith("/") else path.write_text(rest)
            path.chmod(int(first.rstrip("/"), 8))
        if what:  # clients send a file again only if its size or time has changed
            os.utime(path, (zlib.crc32(what.encode()) // 4,) * 2, follow_symlinks=False)


def _archive(files: dict[str, str]) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name, what in files.items():
            member, (first, _, rest) = tarfile.TarInfo(name), what.partition(" ")
            member.uid, member.gid = 11, 12
            if first in ("->", "=>"):
                member.type = tarfile.SYMTYPE if first == "->" else tarfile.LNKTYPE
                member.linkname = rest
            else:
                member.type = tarfile.DIRTYPE if first.endswith("/") else tarfile.REGTYPE
                member.mode, member.size = int(first.rstrip("/"), 8), len(rest)
            tar.addfile(member, io.BytesIO(rest.encode()))
    return out.getvalue()
