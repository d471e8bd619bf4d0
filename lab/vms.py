"""Command line for a cluster of virtual machines with Shoal's package: `python -m lab.vms`.

`play` is the demonstration of `make vms`. The other commands are those of `python -m lab`.
"""

import os
import platform
import sys
from pathlib import Path

import click

from lab import __main__ as lab
from lab.cluster import ROOT, Cluster
from lab.virtual import vm_qemu, vms_story
from lab.virtual.vm_image import RELEASES
from lab.virtual.vm_installed import built_package, copy, installed, rented
from lab.virtual.vm_machine import VirtualMachine

_ARCH = "arm64" if platform.machine() == "aarch64" else "amd64"
_SLOWNESS = "15"  # factor for deadlines if the machines are emulated


class VirtualCluster(Cluster):
    """A cluster of virtual machines. Their names are m1, m2 and so on."""

    machine_type = VirtualMachine
    disk = staticmethod(installed)  # returns the disk with which all machines begin

    def __init__(self, prefix: str, *, debian: str = "12", root: Path = ROOT) -> None:
        super().__init__(prefix, root=root, settings={"arch": _ARCH})
        self._debian = debian

    def prepare(self, machines: int = 3, managers: int | None = None) -> None:
        image = self.directory / "image"
        # Use a copy, because the cached image may be replaced while the machines run.
        if not image.exists():
            copy(self.disk(self._debian, _ARCH), image, link=True)
        super().prepare(machines, managers)


class BareCluster(VirtualCluster):
    """Virtual machines with Debian as a provider installs it, without Shoal."""

    disk = staticmethod(rented)


def be_patient() -> None:
    """Extend all deadlines of the lab if virtual machines have to be emulated here."""
    if not vm_qemu.has_kvm(_ARCH):
        click.echo("There is no KVM here: machines are emulated, about 20 times slower.", err=True)
        os.environ.setdefault("SHOAL_LAB_PATIENCE", _SLOWNESS)


@click.group()
@click.option("--prefix", default="shoal-vms", show_default=True, help="Name of the cluster.")
@click.option(
    "--debian", type=click.Choice(list(RELEASES)), default="12", show_default=True,
    help="Debian release of a new cluster.",
)  # fmt: skip
@click.pass_context
def vms(context: click.Context, prefix: str, debian: str) -> None:
    """Run a cluster of several virtual machines on this computer."""
    context.obj = VirtualCluster(prefix, debian=debian)
    be_patient()


@vms.command()
@click.pass_context
def play(context: click.Context) -> None:
    """Install with `shoal node add`; count failed requests during an update, failures, reboots."""
    package = built_package(_ARCH)
    sys.exit(vms_story.run(BareCluster(**context.find_root().params), package))


for _command in (lab.up, lab.down, lab.status, lab.shell, lab.cut, lab.heal, lab.kill, lab.start):
    vms.add_command(_command)
vms.add_command(lab.images)


def main() -> None:
    lab.run(vms, "lab.vms")


if __name__ == "__main__":
    main()
