"""Builds many kinds of Dockerfiles, and compares the images with those that Docker builds.

`python -m tests.support.dockerfile_cases HOST` builds them with the daemon at HOST, and prints the
differences. tests/data/dockerfiles/README.md describes the Dockerfiles and the stored images.
"""

import io
import json
import os
import re
import subprocess
import sys
import tarfile
import tempfile
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tests.support.paths import DATA

DIRECTORY = DATA / "dockerfiles"
RIGHT = DIRECTORY / "right"
SECRET = "s3cret"
# The base images of the Dockerfiles, with their stages in bases.Dockerfile.
BASES = {
    "tools": "tools:1", "node": "node:22", "python": "python:3.12", "golang": "golang:1.23",
    "php": "php:8.3-apache", "nginx": "nginx:1.27-alpine", "onbuild": "node:onbuild",
}  # fmt: skip
TIME = 1_600_000_000  # modification time of the first file in the context, in seconds since 1970
_FILES = {
    "package.json": '{"name": "app"}\n', "package-lock.json": "{}\n", "requirements.txt": "flask\n",
    "app.py": "print('hi')\n", "go.mod": "module x\n", "go.sum": "", "composer.json": "{}\n",
    "pom.xml": "<project/>\n", "Gemfile": "gem 'rails'\n", "Gemfile.lock": "GEM\n",
    "src/main.rs": "fn main() {}\n", "src/server.js": "//\n", "src/lib/util.js": "// u\n",
    "src/lib/deep/a.txt": "a\n", "src/lib/deep/b.md": "b\n", "src/c.txt": "c\n",
    "public/index.html": "<p>\n", "public/style.css": "p{}\n", "nginx.conf": "server {}\n",
    "bin/run.sh": '#!/bin/sh\nexec "$@"\n', "private.key": "key\n", "docs/readme.md": "r\n",
    "docs/keep.md": "k\n", "node_modules/junk.js": "j\n", ".env": "S=1\n", ".git/HEAD": "ref\n",
    "with space.txt": "s\n", "[x].txt": "x\n", "build/out.o": "o\n", "größe.txt": "g\n",
    ".dockerignore": "node_modules\n.git\n**/*.o\n.env*\n",
}  # fmt: skip
_MODES = {"bin/run.sh": 0o755, "private.key": 0o600, "src/lib": 0o750, "docs": 0o2755}
_LINKS = {
    "link": "app.py", "dirlink": "src", "links/broken": "nowhere", "links/abs": "/etc/passwd",
    "links/up": "../app.py",
}  # fmt: skip
# Name, type, mode, owner and content of each entry in the archives for ADD.
_PACKED = (
    ("top", tarfile.DIRTYPE, 0o750, 5, ""),
    ("top/file", tarfile.REGTYPE, 0o640, 6, "in tar\n"),
    ("top/link", tarfile.SYMTYPE, 0o777, 0, "file"),
    ("./dot", tarfile.REGTYPE, 0o755, 0, "."),
    ("implied/x", tarfile.REGTYPE, 0o600, 7, "x"),
)


def names() -> list[str]:
    """Return the names of the Dockerfiles."""
    return sorted({path.stem for path in DIRECTORY.glob("*.Dockerfile")} - {"bases"})


def options(name: str) -> list[str]:
    """Return the build options in the last comment of a Dockerfile."""
    found = re.search(r"^# (--.*)\Z", (DIRECTORY / f"{name}.Dockerfile").read_text().strip(), re.M)
    return found[1].split() if found else []


def _compressed_archive() -> bytes:
    """The records have these very bytes. Those of `gzip` differ between versions of Python."""
    return zlib.compress(_archive(), 9, wbits=31)


def _archive() -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name, kind, mode, owner, content in _PACKED:
            info = tarfile.TarInfo(name)
            info.type, info.mode, info.uid, info.gid = kind, mode, owner, owner
            info.mtime = TIME + 5
            if kind == tarfile.SYMTYPE:
                info.linkname = content
            elif kind == tarfile.REGTYPE:
                info.size = len(content)
            tar.addfile(info, io.BytesIO(content.encode()))
    return out.getvalue()


def write_context(directory: Path) -> None:
    """Write the files that the Dockerfiles copy."""
    for name, text in _FILES.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    (directory / "empty").mkdir()
    (directory / "plain.tar").write_bytes(_archive())
    (directory / "archive.tar.gz").write_bytes(_compressed_archive())
    for name, target in _LINKS.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).symlink_to(target)
    for name in directory.rglob("*"):
        if not name.is_symlink():
            name.chmod(0o755 if name.is_dir() else 0o644)
    for name, mode in _MODES.items():
        (directory / name).chmod(mode)
    for number, path in enumerate(sorted(directory.rglob("*"), key=str)):
        os.utime(path, (TIME + number,) * 2, follow_symlinks=False)


def write_dockerfile(name: str, directory: Path) -> Path:
    """Copy a Dockerfile and its .dockerignore into the build context.

    The one called "windows" gets the line ends of Windows.
    """
    for path in DIRECTORY.glob(f"{name}.Dockerfile*"):
        text = path.read_bytes()
        text = text.replace(b"\n", b"\r\n") if name == "windows" else text
        (directory / path.name).write_bytes(text)
    return directory / f"{name}.Dockerfile"


def write_servers(directory: Path) -> None:
    """Write the files that ADD downloads: `web` for a web server, `git` for a git server."""
    web, code = directory / "web", directory / "code"
    web.mkdir()
    files = {
        "foo": b"foo",
        "file.txt": b"web file\n",
        "archive.tar.gz": _compressed_archive(),
    }
    for name, data in files.items():
        (web / name).write_bytes(data)
        os.utime(web / name, (TIME + 100,) * 2)
    (code / "part").mkdir(parents=True)
    (code / "part/p").write_text("p\n")
    (code / "one").write_text("one\n")
    (code / "l").symlink_to("one")
    git = ["git", "-C", str(code), "-c", "user.name=a", "-c", "user.email=a@b.test"]
    for words in (["init", "-qb", "main"], ["add", "."], ["commit", "-qm", "1"], ["tag", "v1"]):
        subprocess.run([*git, *words], check=True)
    (code / "one").write_text("two\n")
    subprocess.run([*git, "commit", "-qam", "2"], check=True)
    subprocess.run(
        ["git", "clone", "-q", "--bare", str(code), str(directory / "git/code.git")], check=True
    )


def described(archive: bytes) -> dict[str, Any]:
    """Return the files, settings and history of an image. `docker save` wrote its `archive`.

    Files have a mode, an owner and their content. Files from the build context or an archive also
    have a modification time.
    """
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        [manifest] = json.loads(_read(tar, "manifest.json"))
        config = json.loads(_read(tar, manifest["Config"]))
        files = dict[str, str]()
        for name in manifest["Layers"]:
            _add_layer(files, _read(tar, name))
    return {
        "config": config["config"],
        "author": config.get("author", ""),
        "history": [line.get("created_by", "") for line in config["history"]],
        "files": dict(sorted(files.items())),
    }


def _read(tar: tarfile.TarFile, name: str) -> bytes:
    file = tar.extractfile(name)
    assert file is not None
    return file.read()


def _add_layer(files: dict[str, str], layer: bytes) -> None:
    added = dict[str, str]()
    with tarfile.open(fileobj=io.BytesIO(layer)) as tar:
        for member in tar:
            path = f"/{member.name.strip('/').removeprefix('./')}"
            above, _, name = path.rpartition("/")
            if name == ".wh..wh..opq":
                _remove(files, above, "")
            elif name.startswith(".wh."):
                _remove(files, f"{above}/{name[4:]}")
            elif path != "/":
                if not member.isdir():
                    _remove(files, path)
                same = f"/{member.linkname}"
                added[path] = added[same] if member.islnk() else _described(tar, member)
    files |= added


def _remove(files: dict[str, str], path: str, itself: str = "/") -> None:
    for other in [other for other in files if f"{other}{itself}".startswith(f"{path}/")]:
        del files[other]


def _described(tar: tarfile.TarFile, member: tarfile.TarInfo) -> str:
    text = f"{member.mode:o} {member.uid}:{member.gid}"
    if int(member.mtime) // 1000 == TIME // 1000:
        text += f" +{int(member.mtime) - TIME}s"
    if member.isreg():
        data = _read(tar, member.name)
        return f"{text} {data!r}"[:400]
    return f"{text} {'folder' if member.isdir() else member.linkname or member.type!r}"


def differing(name: str, image: dict[str, Any], base: dict[str, Any]) -> Iterator[str]:
    """Yield a line for each difference between `image` and the stored image of a Dockerfile."""
    right, found = json.loads((RIGHT / f"{name}.json").read_text()), compared(image, base)
    for part in right:
        if isinstance(right[part], dict):
            for key in sorted(right[part].keys() | found[part].keys()):
                if right[part].get(key) != found[part].get(key):
                    yield f"{part} {key}: {found[part].get(key)!r}, not {right[part].get(key)!r}"
        elif right[part] != found[part]:
            yield f"{part}: {found[part]!r}, not {right[part]!r}"


def compared(image: dict[str, Any], base: dict[str, Any]) -> dict[str, Any]:
    """Return `image` in its stored form, with only those files that differ from `base`."""
    files, before = image["files"], base["files"]
    changed = {path: text for path, text in files.items() if before.get(path) != text}
    gone = [path for path in before if path not in files] if "/bin/busybox" in files else []
    return {**image, "files": changed, "gone": gone}


def main(host: str, wanted: list[str]) -> None:
    """Build all Dockerfiles with the docker command, and print the differences."""
    environment = {**os.environ, "DOCKER_HOST": host, "TOKEN": SECRET}

    def docker(*words: str) -> bytes:
        return subprocess.run(["docker", *words], env=environment, check=True, stdout=-1).stdout

    with tempfile.TemporaryDirectory() as directory:
        write_context(context := Path(directory, "context"))
        build = _builder(docker, Path(directory), context)
        for stage, image in BASES.items():
            build("bases", image, "--target", stage)
        base = described(docker("save", BASES["tools"]))
        for name in wanted or names():
            build(name, "case:1", *options(name))
            for line in differing(name, described(docker("save", "case:1")), base):
                sys.stdout.write(f"{name}: {line}\n")


def _builder(docker: Callable[..., bytes], directory: Path, context: Path) -> Callable[..., None]:
    def build(name: str, image: str, *more: str) -> None:
        file = str(write_dockerfile(name, directory))
        docker("build", "--provenance=false", "-q", "-t", image, "-f", file, *more, str(context))

    return build


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
