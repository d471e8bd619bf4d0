"""Finds all that this computer lacks for a trial cluster.

It needs no installed package, because `make demo` runs it before it installs anything.
"""

import json
import os
import pwd
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from common import trial_cluster

_INSTALL = {"apt": "apt install", "dnf": "dnf install", "pacman": "pacman -S"}
# Program -> its package for each of these package managers
_PACKAGES = {
    "rootlesskit": ("rootlesskit", "rootlesskit", "rootlesskit"),
    "newuidmap": ("uidmap", "shadow-utils", "shadow"),
    "nsenter": ("util-linux", "util-linux", "util-linux"),
    "ip": ("iproute2", "iproute", "iproute2"),
    "nft": ("nftables", "nftables", "nftables"),
    "slirp4netns": ("slirp4netns", "slirp4netns", "slirp4netns"),
    "haproxy": ("haproxy", "haproxy", "haproxy"),
    "busybox": ("busybox-static", "busybox", "busybox"),
}
_IDS = 65536  # images use ids up to that of nobody
_FIRST_ID = 100_000
_SWITCHES = ("user/max_user_namespaces", "kernel/unprivileged_userns_clone")
_TUN = "/dev/net/tun"
_DIRECTORY_BYTES_MAX = 85  # the path of a socket has at most 107
_PROBE = Path(__file__).with_name("probe.py")
_PROBE_S = 60


def search_path() -> str:
    """Return PATH with the directories of nft and haproxy, which ordinary users often lack."""
    return f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"


def complaint(directory: Path, *, is_demo: bool) -> str:
    """Return one message with all that is missing, or ""."""
    unused = ("slirp4netns", "haproxy") if is_demo else ("busybox",)
    programs = [
        program
        for program in _PACKAGES
        if program not in unused and not shutil.which(program, path=search_path())
    ]
    missing = []
    if programs:
        missing.append(describe_programs(programs, next(filter(shutil.which, _INSTALL), "")))
    ids, namespaces = [*_missing_ids()], [*_missing_namespaces()]
    missing += [*ids, *namespaces, *_missing_cgroup()]
    if len(os.fsencode(directory)) > _DIRECTORY_BYTES_MAX:
        missing.append(f"a shorter path than {directory}, for sockets: set XDG_DATA_HOME")
    if not namespaces:
        has_rootlesskit = not ids and {"rootlesskit", "newuidmap"}.isdisjoint(programs)
        missing += _try_namespaces(directory, has_rootlesskit=has_rootlesskit)
    if not is_demo and not os.access(_TUN, os.R_OK | os.W_OK):
        missing.append(f"access to {_TUN}: sudo modprobe tun && sudo chmod 666 {_TUN}")
    if not missing:
        return ""
    return "\n  - ".join(["this computer lacks what a trial cluster needs:", *missing])


def describe_programs(programs: Sequence[str], package_manager: str) -> str:
    """Name missing programs, and the command that installs them."""
    if not package_manager:
        return f"{', '.join(programs)}: use the packages of your distribution"
    column = list(_INSTALL).index(package_manager)
    packages = " ".join(_PACKAGES[program][column] for program in programs)
    return f"{', '.join(programs)}: sudo {_INSTALL[package_manager]} {packages}"


def describe_refusals(refusals: Mapping[str, str], directory: Path) -> Iterator[str]:
    """Name what `probe.py` could not do, and the remedies."""
    if modules := [part for part in refusals if part != "directory"]:
        yield (
            f"{', '.join(modules)} in the kernel ({refusals[modules[0]]}): sudo modprobe -a "
            f"{' '.join(modules)}; if that does not help, boot your distribution's newest kernel "
            "(on WSL: wsl --update)"
        )
    if "directory" in refusals:
        yield (
            f"a directory that can hold containers, which {directory} cannot "
            f"({refusals['directory']}): set XDG_DATA_HOME to one of yours on a local, "
            "ordinary file system, such as ext4, XFS or btrfs"
        )


def range_to_add(table: str, name: str, uid: int) -> str:
    """Return a free range of ids, or "" if the user has enough in this text of /etc/subuid."""
    owned = 0
    free = _FIRST_ID
    for line in table.splitlines():
        match line.strip().split(":"):
            case [owner, start, count] if start.isdecimal() and count.isdecimal():
                free = max(free, int(start) + int(count))
                if owner in (name, str(uid)):
                    owned += int(count)
    return "" if owned >= _IDS - 1 else f"{free}-{free + _IDS - 1}"


def runtime_directory() -> str:
    """Return the directory with the sockets of the user's systemd. `su` does not set it."""
    standard = f"/run/user/{os.geteuid()}"
    return standard if os.path.isdir(standard) else os.environ.get("XDG_RUNTIME_DIR", standard)


def has_systemd() -> bool:
    """Whether a systemd runs that can give this user a cgroup."""
    if os.geteuid() == 0:
        return os.path.isdir("/run/systemd/system")
    return all(os.path.exists(f"{runtime_directory()}/{name}") for name in ("systemd", "bus"))


def parent_cgroup() -> Path | None:
    """Return where the cluster's cgroup belongs without systemd, or None without cgroup v2."""
    for top in (Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/unified")):
        if not (top / "cgroup.controllers").exists():
            continue
        if os.geteuid() == 0:
            return top
        for line in _read("/proc/self/cgroup").splitlines():
            if line.startswith("0::/"):
                return top / line.removeprefix("0::/")
    return None


def _try_namespaces(directory: Path, *, has_rootlesskit: bool) -> list[str]:
    """Run `probe.py`. A probe that is slow or cannot run proves nothing.

    Ubuntu allows user namespaces to rootlesskit, but not to `unshare`. So `unshare` serves only
    where rootlesskit cannot, to let one message name as much as possible.
    """
    existing = next(path for path in (directory, *directory.parents) if os.path.isdir(path))
    command = ["unshare", "--mount", "--net", sys.executable, "-I", str(_PROBE), str(existing)]
    if os.geteuid() != 0:
        as_root = ["rootlesskit"] if has_rootlesskit else ["unshare", "--user", "--map-root-user"]
        command = [*as_root, *command]
    environment = os.environ | {"PATH": search_path()}
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, env=environment, timeout=_PROBE_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return []
    if done.returncode != 0:  # if the start fails too, it shows the error of rootlesskit
        return []
    return [*describe_refusals(json.loads(done.stdout), directory)]


def _missing_ids() -> Iterator[str]:
    uid = os.geteuid()
    if uid == 0:
        if not os.path.exists("/etc/subuid") or not os.path.exists("/etc/subgid"):
            yield "the files for subordinate ids: touch /etc/subuid /etc/subgid"
        return
    try:
        name = pwd.getpwuid(uid).pw_name
    except KeyError:
        yield f"a name for user {uid}: sudo useradd --uid {uid} NAME"
        return
    options = [
        f"--add-{kind}s {ids}"
        for kind in ("subuid", "subgid")
        if (ids := range_to_add(_read(f"/etc/{kind}"), name, uid))
    ]
    if options and not _has_ids_from_directory_service(name):
        yield f"{_IDS} subordinate ids: sudo usermod {' '.join(options)} {name}"


def _has_ids_from_directory_service(name: str) -> bool:
    if "\nsubid:" not in _read("/etc/nsswitch.conf") or not shutil.which("getsubids"):
        return False
    return subprocess.run(["getsubids", name], capture_output=True, check=False).returncode == 0


def _missing_namespaces() -> Iterator[str]:
    for switch in _SWITCHES[:1] if os.geteuid() == 0 else _SWITCHES:
        if _read(f"/proc/sys/{switch}").strip() == "0":
            setting = switch.replace("/", ".")
            yield f"user namespaces: {setting} is 0; ask your admin, or use a virtual machine"


def _missing_cgroup() -> Iterator[str]:
    parent = parent_cgroup()
    if parent is None:
        yield "cgroup v2: boot with systemd.unified_cgroup_hierarchy=1"
    elif has_systemd() or os.access(parent, os.W_OK):
        return
    elif os.path.isdir("/run/systemd/system"):
        remedy = "log in at the desktop or by ssh, not with su"
        if shutil.which("apt"):
            remedy = f"sudo apt install dbus-user-session libpam-systemd; then {remedy}"
        yield f"a user session of systemd, for a cgroup: {remedy}"
    else:
        yield (
            f"a cgroup of your own: {parent} is not writable, and systemd does not run; use a "
            "computer or virtual machine with systemd"
        )


def _read(path: str) -> str:
    try:
        return Path(path).read_text(errors="replace")
    except OSError:
        return ""


if __name__ == "__main__":
    if sys.platform != "linux":
        sys.exit("The demo needs Linux: run it in a virtual machine, such as Lima's.")
    sys.exit(complaint(Path(trial_cluster.directory()).with_name("demo"), is_demo=True) or 0)
