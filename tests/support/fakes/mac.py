"""Makes a Python process look like one on an Intel Mac after `pipx install .`.

The process has only the libraries that pyproject.toml names for macOS. It has neither /proc and
/sys, nor the calls of Python that only Linux has. The kernel and the other programs are Linux's.
"""

import functools
import tomllib
from importlib.metadata import packages_distributions, requires

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import ROOT

_MAC = {"sys_platform": "darwin", "platform_system": "Darwin", "platform_machine": "x86_64"}
_ONLY_LINUX = {
    "os": "O_DIRECT O_PATH O_TMPFILE O_NOATIME P_PIDFD copy_file_range eventfd fdatasync getxattr "
    "listxattr memfd_create pidfd_open pipe2 posix_fadvise posix_fallocate sched_getaffinity "
    "getrandom setxattr splice waitid",
    "select": "epoll POLLRDHUP",
    "signal": "SIGPWR SIGRTMIN pidfd_send_signal sigtimedwait",
    "socket": "AF_NETLINK AF_PACKET SOCK_CLOEXEC SOCK_NONBLOCK SO_PEERCRED TCP_INFO TCP_KEEPIDLE "
    "TCP_USER_TIMEOUT",
    "time": "CLOCK_BOOTTIME",
}
_CODE = """
import os, sys, sysconfig, types

def refuse(event, arguments):
    if event in ("open", "os.listdir", "os.scandir"):
        if str(arguments[0]).startswith(("/proc", "/sys")):
            raise FileNotFoundError(2, "No such file or directory", arguments[0])

sys.addaudithook(refuse)
for module, names in {only_linux!r}.items():
    for name in names.split():
        vars(__import__(module)).pop(name, None)
os.process_cpu_count = os.cpu_count
sys.modules.update(dict.fromkeys({absent!r}))
sysconfig.get_config_vars()  # the name of their file contains the platform
sys.modules["_scproxy"] = types.SimpleNamespace(_get_proxy_settings=dict, _get_proxies=dict)
sys.platform = "darwin"
"""


def libraries() -> set[str]:
    """Return the names of the libraries that pip installs with Shoal on an Intel Mac."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    found, waiting = set(), list(project["dependencies"])
    while waiting:
        wanted = Requirement(waiting.pop())
        name = canonicalize_name(wanted.name)
        if name not in found and (not wanted.marker or wanted.marker.evaluate(_MAC)):
            found.add(name)
            waiting += requires(name) or ()
    return found


@functools.cache
def as_mac() -> str:
    """Return the Python code that a process has to run first."""
    present = {"shoal", "coverage", *libraries()}
    absent = [
        module
        for module, distributions in packages_distributions().items()
        if present.isdisjoint(map(canonicalize_name, distributions))
    ]
    return _CODE.format(only_linux=_ONLY_LINUX, absent=absent)
