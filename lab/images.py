"""Creates images for demonstrations and tests from this computer's busybox, without a registry.

A container of the image `web` answers each HTTP request with its host name and the image's version.
After SIGTERM, it finishes the current requests, for about a second at most, and exits.
"""

import hashlib
import io
import json
import os
import shutil
import subprocess
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from lab.namespaces import LabError

HEALTH_COMMAND = "/bin/healthy"  # a program in the image that exits with 0 if the service answers
PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_SECOND = 1_000_000_000
_ENTRY = """#!/bin/sh
# Kill the listener only: httpd has a process for each connection, and those finish their work.
stop() {
    kill "$server"
    left=200
    while [ $left -gt 0 ] && /bin/pidof httpd >/dev/null; do
        /bin/usleep 5000
        left=$((left - 1))
    done
    exit 0
}
trap stop TERM INT
mkdir -p /www
echo "$(hostname) version @VERSION@" >/www/index.html
/bin/httpd -f -p "${PORT:-80}" -h /www &
server=$!
wait "$server"
"""
# `timeout` limits the time, because `wget -T` crashes in Debian's static busybox.
_HEALTHY = (
    '#!/bin/sh\nexec /bin/timeout 2 /bin/wget -q -O /dev/null "http://127.0.0.1:${PORT:-80}/"\n'
)
ETC = {
    "etc/passwd": "root:x:0:0:root:/:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n",
    "etc/group": "root:x:0:\nnobody:x:65534:\n",
}
_HEALTHCHECK = {
    "Test": ["CMD", HEALTH_COMMAND],
    "Interval": 5 * _SECOND,
    "Timeout": 3 * _SECOND,
    "Retries": 3,
    "StartPeriod": 10 * _SECOND,
    "StartInterval": _SECOND // 20,
}

Image = tuple[list[bytes], Mapping[str, Any]]  # its layers and its configuration


class File(msgspec.Struct, frozen=True):
    """A file in an image layer with the content `data`, or a symbolic link to `link`."""

    data: bytes = b""
    mode: int = 0o644
    link: str = ""
    mtime: int = 0


def web_name(version: int) -> str:
    """Return the image name for a version of `web`."""
    return f"web:{version}"


def web_programs(version: int) -> dict[str, File]:
    """Return the server and the health check of a version of `web`."""
    return {
        "bin/entry": File(_ENTRY.replace("@VERSION@", str(version)).encode(), 0o755),
        "bin/healthy": File(_HEALTHY.encode(), 0o755),
    }


def web_archive(directory: Path, version: int, *, healthcheck: bool = True) -> Path:
    """Write an archive with a version of `web` to `directory`. Return it. Raises LabError."""
    config: dict[str, Any] = {"Cmd": ["/bin/entry"], "ExposedPorts": {"80/tcp": {}}}
    if healthcheck:
        config["Healthcheck"] = _HEALTHCHECK
    layers = [base_layer(), layer(web_programs(version))]
    return archive(directory / f"web-{version}.tar", web_name(version), layers, config)


def busybox(path: Path, *, name: str = "busybox:latest") -> Path:
    """Write the archive of a plain busybox image, whose command is a shell. Raises LabError."""
    return archive(path, name, [base_layer()], {"Cmd": ["/bin/sh"]})


def demo(directory: Path) -> list[Path]:
    """Write the archives of web:1, web:2 and busybox:latest to `directory`, and return them."""
    directory.mkdir(parents=True, exist_ok=True)
    made = [web_archive(directory, version) for version in (1, 2)]
    return [*made, busybox(directory / "busybox.tar")]


def base_layer() -> bytes:
    """Return an image layer with busybox, its libraries, and a link for each of its commands.

    Raises LabError.
    """
    found = shutil.which("busybox")
    if found is None:
        raise LabError("the lab's images need busybox: apt-get install busybox-static")
    source = Path(found).resolve()
    members = {"bin/busybox": File(source.read_bytes(), 0o755)}
    for library in libraries(source):
        members[str(library).lstrip("/")] = File(library.read_bytes(), 0o755)
    names = subprocess.run([str(source), "--list"], capture_output=True, check=True).stdout
    for name in sorted(set(names.decode().split()) - {"busybox"}):
        members[f"bin/{name}"] = File(link="busybox")
    members |= {name: File(text.encode()) for name, text in ETC.items()}
    return layer(members, ("tmp", "proc", "sys", "dev", "root"))


def layer(members: Mapping[str, File], directories: tuple[str, ...] = ()) -> bytes:
    """Return an image layer as a tar. The same members always give the same bytes."""
    parents = {str(parent) for name in members for parent in Path(name).parents} - {"."}
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", format=tarfile.PAX_FORMAT) as tar:
        for name in sorted(parents | set(directories)):
            info = tarfile.TarInfo(name)
            info.type, info.mode = tarfile.DIRTYPE, 0o1777 if name == "tmp" else 0o755
            tar.addfile(info)
        for name, file in members.items():
            info = tarfile.TarInfo(name)
            info.mode, info.size, info.mtime = file.mode, len(file.data), file.mtime
            if file.link:
                info.type, info.linkname, info.mode = tarfile.SYMTYPE, file.link, 0o777
            tar.addfile(info, io.BytesIO(file.data))
    return out.getvalue()


def archive(path: Path, reference: str, layers: list[bytes], config: Mapping[str, Any]) -> Path:
    """Write an image archive with uncompressed layers, as `docker save` does. Return its path."""
    return archive_all(path, {reference: (layers, config)})


def archive_all(path: Path, images: Mapping[str, Image]) -> Path:
    """Like `archive`, for several images by their references. It has each layer only once."""
    path.parent.mkdir(parents=True, exist_ok=True)
    unique = {data for layers, _ in images.values() for data in layers}
    digests = {data: hashlib.sha256(data).hexdigest() for data in unique}
    configs, manifest = {}, []
    contents: dict[str, bytes] = {}
    for reference, (layers, config) in images.items():
        text = _image_config([digests[data] for data in layers], config)
        config_name = hashlib.sha256(text).hexdigest() + ".json"
        names = [f"{digests[data]}/layer.tar" for data in layers]
        configs[config_name] = text
        manifest.append({"Config": config_name, "RepoTags": [reference], "Layers": names})
        contents.update(zip(names, layers, strict=True))
    members = {**configs, "manifest.json": json.dumps(manifest).encode(), **contents}
    with tarfile.open(path, "w") as tar:
        for name, data in members.items():
            info = tarfile.TarInfo(name)
            info.size = len(data)
            tar.addfile(info, io.BytesIO(data))
    return path


def architecture() -> str:
    """Return this computer's architecture with the name that images use."""
    machine = os.uname().machine
    return {"x86_64": "amd64", "aarch64": "arm64"}.get(machine, machine)


def _image_config(digests: list[str], config: Mapping[str, Any]) -> bytes:
    image = {
        "architecture": architecture(),
        "os": "linux",
        "created": "2024-01-01T00:00:00Z",
        "config": {"Env": [PATH], **config},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}" for digest in digests]},
        "history": [{"created_by": "lab", "created": "2024-01-01T00:00:00Z"} for _ in digests],
    }
    return json.dumps(image, sort_keys=True).encode()


def libraries(*programs: Path) -> list[Path]:
    """Return the shared libraries that the programs need. A static program needs none."""
    done = subprocess.run(["ldd", *programs], capture_output=True, check=False)
    words = done.stdout.decode().split()
    # A word with a colon is the heading for one of the programs.
    return sorted({Path(word) for word in words if word.startswith("/") and word[-1] != ":"})
