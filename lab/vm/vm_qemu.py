"""Builds the QEMU command for a virtual machine. It uses KVM if available, or else emulation."""

import os
import platform
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from lab.vm.vm_image import Image


class _Kind(NamedTuple):
    """QEMU's settings for an architecture."""

    program: tuple[str, ...]
    cpu: str  # the CPU that QEMU emulates without KVM
    console: str


_KINDS = {
    # With a newer CPU, programs copy memory with instructions that QEMU emulates byte by byte.
    "amd64": _Kind(("qemu-system-x86_64",), cpu="Nehalem", console="ttyS0"),
    "arm64": _Kind(
        ("qemu-system-aarch64", "-machine", "virt"), cpu="cortex-a72", console="ttyAMA0"
    ),
}


# Options for the kernel of an emulated machine, which boots slowly.
# AppArmor profiles and status messages on the console would add minutes to a boot.
# With the usual timeout, systemd would treat slow services as failed.
# With random addresses, QEMU translates the libraries again for each process that starts.
# Clearing each allocation, and printing each change of a link, are slow, too.
_PATIENT = (
    "systemd.mask=apparmor.service systemd.show_status=no systemd.default_timeout_start_sec=1200 "
    "norandmaps init_on_alloc=0 loglevel=4"
)


def has_kvm(arch: str) -> bool:
    """Whether this computer can run machines of this architecture at full speed."""
    if not os.access("/dev/kvm", os.R_OK | os.W_OK):
        return False
    if platform.machine() == "x86_64":
        # In a virtual machine, /dev/kvm can exist although KVM does not work. So check the CPU's
        # flags, too.
        able = {"vmx", "svm"} & set(Path("/proc/cpuinfo").read_text().split())
        return arch == "amd64" and bool(able)
    return arch == "arm64" and platform.machine() == "aarch64"


def command(
    image: Image,
    drive: str,
    console: Path,
    kernel_options: str = "",
    *,
    memory: int,
    cpus: int,
    own_clock: bool = False,
) -> list[str]:
    """Return the QEMU command that boots the disk `drive` with the image's kernel.

    `drive` is a value for QEMU's option `-drive`. The caller adds further devices.

    With `own_clock`, each emulated instruction takes 1 ns on the machine's clock, however long it
    really takes. Such a machine has one CPU, because QEMU would run them all in one thread.
    """
    kind = _KINDS[image.arch]
    kvm = has_kvm(image.arch)
    # The kernel does not check its timer, because an emulated timer may be late on a busy computer.
    options = (
        f"root=/dev/vda rw console={kind.console} panic=-1 no_timer_check mitigations=off "
        "net.ifnames=0 systemd.mask=e2scrub_reap.service "
        f"systemd.mask=serial-getty@{kind.console}.service {'' if kvm else _PATIENT} "
        f"{kernel_options}"
    )
    fast: Sequence[str] = ("-accel", "kvm", "-cpu", "host")
    emulation = ("tcg", "-icount", "shift=0") if own_clock else ("tcg,thread=multi",)
    slow = ("-accel", *emulation, "-cpu", kind.cpu)
    return [
        *(*kind.program, "-nodefaults", "-display", "none"),
        *(fast if kvm else slow),
        *("-m", str(memory), "-smp", str(1 if own_clock and not kvm else cpus)),
        *("-kernel", str(image.kernel), "-initrd", str(image.initrd), "-append", options),
        *("-drive", f"{drive},if=virtio,cache=unsafe"),
        *("-serial", f"file:{console}", "-device", "virtio-rng-pci"),
    ]
