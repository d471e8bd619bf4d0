"""Builds the disks of virtual machines: a Debian with its own kernel, systemd and cgroup v2.

There are two kinds of disks. `stock` is a standard Debian. It has a directory of packages, from
which apt can install Docker and everything that Shoal needs. `tests` has everything that the
project's tests use.

mmdebstrap builds each disk once, in /var/cache/shoal-vm (or SHOAL_VM_CACHE). A disk takes 1 GB. It
is built again when the settings in this file change. A `tests` disk is also built again when the
project's dependencies change. The directory with the disks can be deleted at any time.
"""

import hashlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any, Literal, NamedTuple

from lab.namespaces import LabError

PROJECT = Path(__file__).resolve().parents[2]
TREE = "/srv/shoal"  # path of the project on the machine
JOB = ".lab-job"

KindName = Literal["stock", "tests"]


class Release(NamedTuple):
    """The differences between the releases of Debian."""

    suite: str
    python: str
    glibc: int  # minor version of glibc, for which pip chooses the Python packages
    docker: tuple[str, ...] = ("docker.io",)


RELEASES = {
    "12": Release("bookworm", python="3.11", glibc=36),
    "13": Release("trixie", python="3.13", glibc=41, docker=("docker.io", "docker-cli")),
}


class Kind(NamedTuple):
    """The packages and commands for one kind of disk."""

    variant: str  # mmdebstrap's variant, which chooses the basic packages
    packages: tuple[str, ...]
    # Packages that are not installed. The disk has their files, so that apt can install them.
    offered: tuple[str, ...]
    finish: str  # commands that run at the end of the build


KINDS: dict[KindName, Kind] = {
    "stock": Kind(
        variant="important",
        packages=(),
        offered=(
            "python3",
            "ca-certificates",
            "iptables",
            "busybox-static",
            "curl",
            "docker.io",
            "haproxy",
            "openssh-client",
            "restic",
            "ufw",
            # These are for the trial cluster of an ordinary user.
            *("python3-venv", "dbus-user-session", "rootlesskit", "uidmap", "slirp4netns"),
        ),
        finish="""\
rm -rf /etc/apt/sources.list.d/* /var/lib/apt/lists/*
echo 'deb [trusted=yes] file:/opt/debs ./' >/etc/apt/sources.list
""",
    ),
    "tests": Kind(
        variant="minbase",
        packages=(
            *("nftables", "iptables", "conntrack", "tcpdump", "iperf3", "iputils-ping"),
            *("ca-certificates", "curl", "python3", "python3-venv"),
            *("busybox-static", "docker-registry", "crun", "runc", "tini", "git", "haproxy"),
            "restic",
        ),
        offered=(),
        finish=f"""\
systemctl --quiet mask docker.service docker.socket docker-registry containerd haproxy
python3 -m venv /opt/venv
/opt/venv/bin/pip install --quiet /opt/wheels/*.whl
/opt/venv/bin/pip install --quiet --no-deps --no-build-isolation --editable {TREE}
""",
    ),
}

_SYSTEM = (
    *("initramfs-tools", "systemd", "systemd-sysv", "dbus", "udev", "kmod", "procps"),
    *("apparmor", "iproute2", "openssh-server"),
)
_MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}  # names of the architectures in Python packages
ARCHS = list(_MACHINES)
_TOOLS = ("dnspython", "hypothesis", "msgpack", "pytest")
_SIZE = "10G"  # maximum size of the disk, which is a sparse file

_UNIT = """\
[Unit]
Description=The command that lab.vm runs
After=network-online.target
Wants=network-online.target
ConditionPathExists=/dev/vdb

[Service]
Type=oneshot
ExecStart=/usr/local/sbin/lab-job

[Install]
WantedBy=multi-user.target
"""

# The second disk is a tar with the project and the command to run: see lab.vm.
_JOB = f"""\
#!/bin/bash
rm -rf {TREE}
mkdir {TREE}
tar -C {TREE} -xf /dev/vdb
exec /bin/bash {TREE}/{JOB}
"""

# The kernel's command line configures all network interfaces except eth0.
_NETWORK = """\
[Match]
Name=eth0

[Network]
DHCP=ipv4
"""

# On the virtual machine, pip can only install packages from the directory /opt/wheels.
_PIP = """\
[global]
no-index = true
find-links = /opt/wheels
"""

_FILES = {
    "etc/systemd/system/lab-job.service": _UNIT,
    "usr/local/sbin/lab-job": _JOB,
    "etc/systemd/network/lab.network": _NETWORK,
    "etc/pip.conf": _PIP,
    # Never build the initramfs again: that takes minutes on an emulated machine, and QEMU boots the
    # copy on this computer anyway.
    "etc/initramfs-tools/update-initramfs.conf": "update_initramfs=no\n",
    "etc/hostname": "vm\n",
    "etc/hosts": "127.0.0.1 localhost\n127.0.1.1 vm\n",
}

_FINISH = """\
set -e
chmod +x /usr/local/sbin/lab-job
systemctl --quiet enable lab-job systemd-networkd systemd-network-generator
systemctl --quiet mask apt-daily.timer apt-daily-upgrade.timer
install -d -m 0700 /root/.ssh
install -m 0600 /opt/key.pub /root/.ssh/authorized_keys
"""


class Image(NamedTuple):
    """The directory with a virtual machine's disk, kernel and ssh key."""

    directory: Path
    arch: str

    @property
    def kernel(self) -> Path:
        return self.directory / "vmlinuz"

    @property
    def initrd(self) -> Path:
        return self.directory / "initrd.img"

    @property
    def disk(self) -> Path:
        return self.directory / "root.img"

    @property
    def key(self) -> Path:
        """The private ssh key that gives access as root."""
        return self.directory / "key"


def image(debian: str, arch: str = "amd64", kind: KindName = "tests") -> Image:
    """Return the disk of this kind for a Debian release. Raises LabError.

    If the disk does not exist, this builds it, and removes older disks of the same kind.
    """
    release = RELEASES[debian]
    cache = Path(os.environ.get("SHOAL_VM_CACHE", "/var/cache/shoal-vm"))
    name = f"{release.suite}-{arch}-{kind}"
    directory = cache / f"{name}-{_fingerprint(release, kind)}"
    if not directory.exists():
        if os.geteuid() != 0:
            raise LabError("building the machine's disk needs root")
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache, prefix="new-") as work:
            _build(Path(work), release, arch, kind)
            for old in cache.glob(f"{name}-*"):
                shutil.rmtree(old)
            os.rename(Path(work, "image"), directory)
    return Image(directory, arch)


def _fingerprint(release: Release, kind: KindName) -> str:
    recipe: list[object] = [release, _SYSTEM, KINDS[kind], _FILES, _FINISH]
    if kind == "tests":
        recipe += [_requirements(), _project()["scripts"]]
    return hashlib.sha256(json.dumps(recipe).encode()).hexdigest()[:12]


def _project() -> dict[str, Any]:
    found: dict[str, Any] = tomllib.loads((PROJECT / "pyproject.toml").read_text())["project"]
    return found


def _requirements() -> list[str]:
    """Return the dependencies of the project, and those of its tests."""
    project = _project()
    tools = project["optional-dependencies"]["dev"]
    return [*project["dependencies"], *(tool for tool in tools if tool.startswith(_TOOLS))]


def _build(work: Path, release: Release, arch: str, kind: KindName) -> None:
    print(
        f"Building a disk with Debian {release.suite} for {arch}, once; this takes some minutes …",
        file=sys.stderr,
    )
    root, made, files = work / "root", work / "image", work / "files"
    made.mkdir()
    for name, text in _FILES.items():
        (files / name).parent.mkdir(parents=True, exist_ok=True)
        (files / name).write_text(text)
    (files / "finish").write_text(_FINISH + KINDS[kind].finish)
    _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "lab", "-f", str(made / "key"))
    packages = (f"linux-image-cloud-{arch}", *_SYSTEM, *KINDS[kind].packages)
    hooks = [f'cp -r {files}/etc {files}/usr "$1"/', f'cp {made}/key.pub "$1"/opt/']
    if kind == "tests":
        packages += release.docker
        download_wheels(work / "wheels", release, arch)
        hooks += [
            f'mkdir -p "$1"{TREE} && cp -r {work}/wheels "$1"/opt/',
            f'tar -C {PROJECT} {_excluded()} -cf - . | tar -C "$1"{TREE} -xf -',
        ]
    if offered := KINDS[kind].offered:
        hooks += [
            'rm -f "$1"/var/cache/apt/archives/*.deb',
            "APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get install -qq -y --download-only "
            f"--no-install-recommends {' '.join(offered)}",
            'mkdir "$1"/opt/debs && mv "$1"/var/cache/apt/archives/*.deb "$1"/opt/debs/',
            'cd "$1"/opt/debs && dpkg-scanpackages --multiversion . 2>/dev/null >Packages',
        ]
    hooks.append(f'chroot "$1" /bin/bash < {files}/finish')
    _run(
        # After Ctrl-C, `root` is deleted, and must not contain this computer's /dev and /sys then.
        *("unshare", "--mount", "--propagation=private"),
        *("mmdebstrap", "--mode=root", f"--variant={KINDS[kind].variant}", "--quiet"),
        *(f"--architectures={arch}", "--dpkgopt=force-unsafe-io"),
        f"--include={','.join(packages)}",
        *(f"--customize-hook={hook}" for hook in hooks),
        *(release.suite, str(root)),
    )
    for name in ("vmlinuz", "initrd.img"):
        shutil.copy(root / name, made / name)
    _run("mke2fs", "-q", "-t", "ext4", "-d", str(root), str(made / "root.img"), _SIZE)


def _excluded() -> str:
    return " ".join(f"--exclude=./{name}" for name in (".git", ".venv"))


def download_wheels(wheels: Path, release: Release, arch: str) -> None:
    """Download the virtual machine's Python packages with this computer's pip."""
    machine = _MACHINES[arch]
    libraries = [f"manylinux_2_{minor}_{machine}" for minor in range(release.glibc, 4, -1)]
    platforms = [f"--platform={name}" for name in (*libraries, f"manylinux2014_{machine}")]
    _run(
        *(sys.executable, "-m", "pip", "download", "-qq", "--dest", str(wheels)),
        *("--only-binary=:all:", f"--python-version={release.python}", *platforms),
        *("hatchling", "editables", *_requirements()),
    )


def _run(*argv: str) -> None:
    try:
        subprocess.run(argv, check=True, stdin=subprocess.DEVNULL)
    except FileNotFoundError as error:
        raise LabError(f"{argv[0]} is missing: run tests/support/install/packages.sh vm") from error
    except subprocess.CalledProcessError as error:
        raise LabError(f"{argv[0]} failed with code {error.returncode}") from error
