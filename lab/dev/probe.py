"""Tries what the machines need of the kernel and of the data directory.

`requirements.py` runs it as root of new namespaces for mounts and networks, with a directory that
exists. It prints the refusals as JSON, and uses only the standard library.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path


def _link(kind: str, *options: str) -> list[str]:
    return ["ip", "link", "add", f"try-{kind}", "type", kind, *options]


def _rule(rule: str) -> list[str]:
    chain = "chain c { type nat hook postrouting priority 100; " + rule + "; }"
    return ["nft", "table ip t { " + chain + "; }"]


# The name of a kernel module -> a command that needs it
_NETWORK = {
    "bridge": _link("bridge"),
    "veth": _link("veth"),
    "vxlan": _link("vxlan", "id", "1", "dstport", "4789"),
    "nft_ct": _rule("ct state new"),
    "nft_masq": _rule("masquerade"),
    "nft_nat": _rule("snat to 127.0.0.1"),
    "nft_fib_ipv4": _rule("fib daddr type local"),
}


def _refusal(*argv: str) -> str:
    """Run a program, and return the first line of its error. A missing program proves nothing."""
    if not shutil.which(argv[0]):
        return ""
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    return "" if done.returncode == 0 else done.stderr.strip().partition("\n")[0] or "it failed"


def _mount_overlay(options: str) -> str:
    # The paths are relative, because overlayfs splits its options at commas.
    return _refusal("mount", "-n", "-t", "overlay", "-o", f"userxattr,{options}", "overlay", "root")


def _change_files() -> None:
    """Do what some file systems refuse only after the mount. Raises OSError."""
    os.rename("root/file", "root/renamed")
    shutil.rmtree("root/directory")
    os.mkdir("root/directory")


def _try_overlay() -> dict[str, str]:
    for name in ("lower/directory/inner", "upper", "work", "root"):
        os.makedirs(name)
    Path("lower/file").touch()
    if refusal := _mount_overlay("lowerdir=lower,upperdir=upper,workdir=work"):
        return {"directory": refusal}
    try:
        _change_files()
    finally:
        _refusal("umount", "-n", "root")
    return {}


def _try_directory(parent: str) -> dict[str, str]:
    try:
        with tempfile.TemporaryDirectory(prefix=".shoal-probe-", dir=parent) as directory:
            os.chdir(directory)
            return _try_overlay()
    except OSError as error:
        return {"directory": error.strerror or str(error)}


def _kernel_refuses_overlays() -> str:
    """Try an overlay that needs nothing of a disk. It hides /dev, so it has to come last."""
    if _refusal("mount", "-n", "-t", "tmpfs", "tmpfs", "/dev"):
        return ""
    os.chdir("/dev")
    for name in ("one", "two", "root"):
        os.mkdir(name)
    return _mount_overlay("lowerdir=one:two")


def main() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # it is short, and has files to remove
    refusals = {module: _refusal(*command) for module, command in _NETWORK.items()}
    files = _try_directory(sys.argv[1])
    if files and (refusal := _kernel_refuses_overlays()):
        files = {"overlay": refusal}
    json.dump({part: text for part, text in (refusals | files).items() if text}, sys.stdout)


if __name__ == "__main__":
    main()
