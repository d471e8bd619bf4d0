"""Clusters whose machines are virtual ones."""

import os
import platform
from pathlib import Path

import click

from lab.cluster import ROOT, Cluster
from lab.namespaces import LabError
from lab.vm import vm_qemu
from lab.vm.vm_installed import copy, installed, rented
from lab.vm.vm_machine import VirtualMachine

ARCH = "arm64" if platform.machine() == "aarch64" else "amd64"
_SLOWNESS = "15"  # factor for deadlines if the machines are emulated


class VirtualCluster(Cluster):
    """A cluster of virtual machines. Their names are m1, m2 and so on."""

    machine_type = VirtualMachine
    disk = staticmethod(installed)  # returns the disk with which all machines begin

    def __init__(self, prefix: str, *, debian: str = "12", root: Path = ROOT) -> None:
        super().__init__(prefix, root=root, settings={"arch": ARCH})
        self._debian = debian

    def prepare(self, machines: int = 3, managers: int | None = None) -> None:
        if self.sizes:
            raise LabError("--memory, --disk and --inodes are only for `python -m lab up`")
        image = self.directory / "image"
        # Use a copy, because the cached image may be replaced while the machines run.
        if not image.exists():
            copy(self.disk(self._debian, ARCH), image, link=True)
        super().prepare(machines, managers)


class BareCluster(VirtualCluster):
    """Virtual machines with Debian as a provider installs it, without Shoal."""

    disk = staticmethod(rented)


def be_patient() -> None:
    """Extend all deadlines of the lab if virtual machines have to be emulated here."""
    if not vm_qemu.has_kvm(ARCH):
        click.echo("There is no KVM here: machines are emulated, about 20 times slower.", err=True)
        os.environ.setdefault("SHOAL_LAB_PATIENCE", _SLOWNESS)
