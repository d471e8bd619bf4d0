"""Creates a disk with a standard Debian on which Shoal's package, or Docker, is installed.

The package is installed on the mounted disk, in a chroot on this computer. This is faster than in
an emulated machine. The original disk, without the package, stays as it is.
"""

import hashlib
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from common.version import VERSION
from lab.namespaces import LabError
from lab.vm.vm_image import PROJECT, Image, image

_PROVISION = PROJECT / "vagrant/provision.sh"

_APT = """\
apt-get update -q
DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends {packages}
"""

# Stores each package's bytecode, and wraps py3compile to first unpack the bytecode of the installed
# version. The real py3compile skips files that are up to date. Other versions fail to install.
_PRECOMPILE = """\
mkdir /opt/compiled
for package in {packages}; do
    dpkg-deb --extract "$package" /tmp/tree
    cd /tmp/tree
    python3 -m compileall -q -j 0 -s /tmp/tree -p / /tmp/tree/usr/lib/shoal/site-packages
    find . -name '*.pyc' | tar -cf "/opt/compiled/$(dpkg-deb --field "$package" Version)" -T -
    cd /
    rm -r /tmp/tree
done
dpkg-divert --quiet --local --rename /usr/bin/py3compile
cat >/usr/bin/py3compile <<'END'
#!/bin/sh -e
[ "$2" != shoal ] || tar -C / -xf "/opt/compiled/$(dpkg-query --show shoal | cut -f2)"
exec /usr/bin/py3compile.distrib "$@"
END
chmod +x /usr/bin/py3compile
"""

# Arguments: the disk, an empty directory, the project, and the commands that install the package.
# The script runs in a mount namespace of its own, so its mounts disappear when it ends.
_INSTALL = """\
set -e
mount -o loop "$1" "$2"
mount --bind -o ro "$3" "$2/mnt"
mount -t proc proc "$2/proc"
mount --rbind /dev "$2/dev"
chroot "$2" sh -ec "$4"
umount --recursive "$2"
"""


def built_package(arch: str) -> Path:
    """Return Shoal's package in dist/. Raises LabError."""
    package = PROJECT / f"dist/shoal_{VERSION}_{arch}.deb"
    if not package.exists():
        raise LabError(f"{package} is missing: run `make package ARCH={arch}`")
    return package


def stock(debian: str, arch: str) -> Image:
    """Return a disk with a standard Debian. Raises LabError."""
    return image(debian, arch, "stock")


def rented(debian: str, arch: str) -> Image:
    """Return a disk with python3, ca-certificates and ufw, like a cloud image. Raises LabError."""
    return _with_packages(stock(debian, arch), "rented", "python3 ca-certificates ufw")


def precompiled(base: Image, packages: Sequence[Path]) -> Image:
    """Return a copy of the disk image `base` with the bytecode of Shoal's .deb `packages`.

    Compiling it during the installation is slow under emulation. The packages must be inside the
    project's directory. Raises LabError.
    """
    inside = (str(Path("/mnt", package.relative_to(PROJECT))) for package in packages)
    commands = _PRECOMPILE.format(packages=shlex.join(inside))
    digest = hashlib.sha256(commands.encode())
    for package in packages:
        digest.update(package.read_bytes())
    return customized(base, "compiled", digest.hexdigest()[:12], commands)


def installed(debian: str, arch: str) -> Image:
    """Return a disk on which Shoal's package from dist/ is installed. Raises LabError.

    If the disk does not exist, this creates it, and removes disks with older packages.
    """
    package = built_package(arch)
    digest = hashlib.sha256(package.read_bytes() + _PROVISION.read_bytes()).hexdigest()[:12]
    return customized(stock(debian, arch), "shoal", digest, "/mnt/vagrant/provision.sh")


def with_docker(debian: str, arch: str) -> Image:
    """Return a disk on which Debian's Docker is installed. Raises LabError."""
    return _with_packages(stock(debian, arch), "docker", "docker.io")


def _with_packages(base: Image, name: str, packages: str) -> Image:
    commands = _APT.format(packages=packages)
    return customized(base, name, hashlib.sha256(commands.encode()).hexdigest()[:12], commands)


def customized(base: Image, name: str, digest: str, commands: str) -> Image:
    """Return a copy of the disk `base` on which `commands` have installed the package `name`.

    `digest` is different for each version of the package and the commands. If there is no disk with
    this digest, this creates one, and removes those with other digests.
    """
    beginning = f"{base.directory.name}-{name}-"
    directory = base.directory.with_name(beginning + digest)
    if not directory.exists():
        with tempfile.TemporaryDirectory(dir=directory.parent, prefix="new-") as work:
            made = Image(Path(work, "image"), base.arch)
            copy(base, made.directory)
            _install(made, Path(work), commands)
            for old in directory.parent.glob(f"{beginning}*"):
                shutil.rmtree(old)
            made.directory.rename(directory)
    return Image(directory, base.arch)


def copy(source: Image, directory: Path, *, link: bool = False) -> None:
    """Copy an image to a new directory. With `link`, make hard links instead, if possible."""
    directory.mkdir(parents=True)
    for path in source.directory.iterdir():
        options = ["--link"] if link else ["--sparse=always", "--reflink=auto"]
        command = ["cp", *options, str(path), str(directory)]
        if subprocess.run(command, capture_output=link, check=not link).returncode:
            subprocess.run(["cp", "--sparse=always", str(path), str(directory)], check=True)


def _install(made: Image, work: Path, commands: str) -> None:
    root = work / "root"
    root.mkdir()
    script = ["bash", "-c", _INSTALL, "bash", str(made.disk), str(root), str(PROJECT), commands]
    done = subprocess.run(
        ["unshare", "--mount", "--propagation", "private", *script],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if done.returncode:
        raise LabError(f"the package was not installed on the disk:\n{done.stdout}")
