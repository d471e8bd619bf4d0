"""Clusters whose machines are virtual ones."""

import os
import platform
from collections.abc import Sequence
from pathlib import Path

import click

from lab.cluster import ROOT, Cluster
from lab.namespaces import LabError
from lab.vm import vm_qemu
from lab.vm.vm_image import Image
from lab.vm.vm_installed import copy, installed, precompiled, rented
from lab.vm.vm_machine import VirtualMachine

ARCH = "arm64" if platform.machine() == "aarch64" else "amd64"
_SLOWNESS = "15"  # factor for deadlines if the machines are emulated


class VirtualCluster(Cluster):
    """A cluster of virtual machines. Their names are m1, m2 and so on."""

    machine_type = VirtualMachine

    def __init__(self, prefix: str, *, debian: str = "12", root: Path = ROOT) -> None:
        super().__init__(prefix, root=root, settings={"arch": ARCH})
        self._debian = debian

    def prepare(self, machines: int = 3, managers: int | None = None) -> None:
        if self.sizes:
            raise LabError("--memory, --disk and --inodes are only for `python -m lab up`")
        image = self.directory / "image"
        # Use a copy, because the cached image may be replaced while the machines run.
        if not image.exists():
            copy(self._disk(), image, link=True)
        super().prepare(machines, managers)

    def _disk(self) -> Image:
        """Return the base disk image of all machines."""
        return installed(self._debian, ARCH)


class BareCluster(VirtualCluster):
    """Virtual machines with plain Debian. Shoal is installed later, from `packages`."""

    def __init__(self, prefix: str, *, debian: str, packages: Sequence[Path]) -> None:
        super().__init__(prefix, debian=debian)
        self._packages = packages

    def _disk(self) -> Image:
        disk = rented(self._debian, ARCH)
        return disk if vm_qemu.has_kvm(ARCH) else precompiled(disk, self._packages)


def be_patient() -> None:
    """Extend all deadlines of the lab if virtual machines have to be emulated here."""
    if not vm_qemu.has_kvm(ARCH):
        click.echo("There is no KVM here: machines are emulated, about 20 times slower.", err=True)
        os.environ.setdefault("SHOAL_LAB_PATIENCE", _SLOWNESS)
