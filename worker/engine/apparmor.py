"""Loads an AppArmor profile for containers, and chooses the profile of each container.

If a container had no profile set, the machine's own profiles would apply. For example, the profile
for /usr/sbin/mysqld would stop a database container that keeps its files elsewhere.
"""

import logging
import subprocess
import threading
from pathlib import Path

from common import subprocesses
from common.errors import Invalid, NotSupported
from common.model.container import HostConfig
from worker.engine.config import container_settings

_log = logging.getLogger(__name__)
DEFAULT = "shoal-default"
UNCONFINED = "unconfined"
_LOAD_S = 300  # maximum time in seconds for loading the profile; a booting machine may be slow
# The ABI fixes what the rules mean. In newer ones, `network,` does not include Unix sockets.
# Parsers before AppArmor 3 have no such file, and need none.
_ABI = "abi/3.0"

# The profile forbids containers to mount file systems, to signal or trace processes outside of
# containers, and to change the kernel or read its internal data through files in /proc and /sys.
# Files in /proc/sys that belong to a namespace stay writable (hostname, domainname, msg*, sem,
# shm*, mqueue, net). The profile also forbids AF_ALG sockets, because seccomp cannot see which
# sockets 32-bit programs create with socketcall(2). It limits nothing else.
_TEXT = f"""\
profile {DEFAULT} flags=(attach_disconnected,mediate_deleted) {{
  network,
  deny network alg,
  capability,
  file,
  umount,
  deny mount,

  signal (send, receive) peer={DEFAULT},
  signal (receive) peer={UNCONFINED},
  signal (receive) peer=crun,
  signal (receive) peer=runc,
  ptrace (trace, tracedby, read, readby) peer={DEFAULT},

  deny /proc/* w,
  deny /proc/{{acpi,bus,driver,fs,irq,scsi,tty}}/** wkl,
  deny /proc/sys/{{abi,crypto,debug,dev,sunrpc,user,vm}}/** wkl,
  deny /proc/sys/fs/[^m]** wkl,
  deny /proc/sys/kernel/{{[^dhms],d[^o],h[^o],ho[^s],m[^s],s[^eh]}}** wkl,
  deny /proc/{{kcore,kmem,mem}} rwklx,

  deny /sys/{{block,bus,class,dev,devices,firmware,hypervisor,kernel,module,power}}/** wklx,
  deny /sys/fs/[^c]** wklx,
  deny /sys/firmware/** r,
  deny /sys/kernel/{{debug,security,tracing}}/** r,
}}
"""


class AppArmor:
    """The AppArmor profiles of this machine. `sys` is the mount point of sysfs."""

    def __init__(self, sys: Path = Path("/sys"), policies: Path = Path("/etc/apparmor.d")) -> None:
        self._abi = policies / _ABI
        self._profiles = sys / "kernel/security/apparmor/profiles"
        # Until `load_default_profile` has loaded the profile, containers run without it.
        self._default = UNCONFINED
        self._restoring = threading.Lock()
        switch = sys / "module/apparmor/parameters/enabled"
        try:
            self.enabled = switch.read_text().startswith("Y") and self._profiles.exists()
        except OSError:
            self.enabled = False

    def load_default_profile(self) -> None:
        """Load the profile for containers into the kernel. It replaces an earlier version.

        Does nothing if the kernel has no AppArmor. This function blocks: call it in a thread.

        If the profile cannot be loaded, the reason is logged. Containers then use the version that
        an earlier daemon has loaded. If there is none, they run without a profile.
        """
        if not self.enabled:
            return
        problem = self._run_parser()
        is_loaded = not problem or DEFAULT in (self._loaded() or ())
        if not is_loaded:
            _log.warning(
                "containers run without an AppArmor profile, because %s could not be loaded: %s; "
                "install the package apparmor and restart the daemon",
                DEFAULT,
                problem,
            )
        elif problem:
            _log.warning(
                "cannot load a new version of the AppArmor profile %s, so the old one stays: %s",
                DEFAULT,
                problem,
            )
        self._default = DEFAULT if is_loaded else UNCONFINED

    def reload_if_missing(self) -> None:
        """Load the profile again if the kernel has lost it, as after `aa-remove-unknown`.

        No process can start with a missing profile. This function blocks: call it in a thread.
        """
        if self._default != DEFAULT:
            return
        with self._restoring:
            loaded = self._loaded()
            if loaded is not None and DEFAULT not in loaded and (problem := self._run_parser()):
                _log.warning("cannot load the AppArmor profile %s again: %s", DEFAULT, problem)

    def _run_parser(self) -> str:
        """Load the profile. Return the reason if this fails, otherwise ""."""
        command = ["apparmor_parser", "--replace", "--skip-cache"]
        text = f"abi <{_ABI}>,\n{_TEXT}" if self._abi.exists() else _TEXT
        try:
            done = subprocesses.run_text(command, _LOAD_S, text)
        except (OSError, subprocess.TimeoutExpired) as error:
            return str(error)
        return (done.stderr.strip() or f"exit code {done.returncode}") if done.returncode else ""

    def check_profile(self, host: HostConfig) -> None:
        """Check the AppArmor profile that is set in `host`. Raises NotSupported, Invalid."""
        name = container_settings.parse_security_options(host.security_opt or ()).apparmor
        if name in ("", UNCONFINED, DEFAULT) and (self.enabled or name != DEFAULT):
            return
        if not self.enabled:
            raise NotSupported(
                f"HostConfig.SecurityOpt apparmor={name}: this machine's kernel has no AppArmor; "
                "leave the option out"
            )
        loaded = self._loaded()
        # If the list of profiles is unavailable, the container's start reports a missing profile.
        if loaded and name not in loaded:
            raise Invalid(
                f"HostConfig.SecurityOpt apparmor={name}: no such profile is loaded on this "
                "machine; load it with apparmor_parser -r FILE"
            )

    def _loaded(self) -> set[str] | None:
        """Return the names of the profiles in the kernel, or None if their list cannot be read."""
        try:
            text = self._profiles.read_text(errors="replace")
            return {line.split(" (")[0] for line in text.splitlines()}
        except OSError:
            return None

    def select_profile(self, host: HostConfig, privileged: bool = False) -> str:
        """Return the profile for a process of a container, or "" if the kernel has no AppArmor.

        `privileged`: whether the process is started by a privileged exec.
        """
        if not self.enabled:
            return ""
        named = container_settings.parse_security_options(host.security_opt or ()).apparmor
        return named or (UNCONFINED if host.privileged or privileged else self._default)
