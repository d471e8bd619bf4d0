"""Command line for a cluster of virtual machines with Shoal's package: `python -m lab.vms`.

`play` is the demonstration of `make vms`. The other commands are those of `python -m lab`.
"""

import sys

import click

from lab import __main__ as lab
from lab.vm.vm_image import RELEASES
from lab.vm.vm_installed import built_package
from lab.vms import vms_story
from lab.vms.cluster import ARCH, BareCluster, VirtualCluster, be_patient
from lab.vms.last_package import last_package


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
@click.option("--only-upgrade", is_flag=True, help="End after `shoal node upgrade`.")
@click.pass_context
def play(context: click.Context, only_upgrade: bool) -> None:
    """Install the last release; count failed requests during its upgrade, failures and reboots."""
    packages = vms_story.Packages(present=built_package(ARCH), last=last_package(ARCH))
    cluster = BareCluster(**context.find_root().params, packages=packages)
    sys.exit(vms_story.run(cluster, packages, only_upgrade=only_upgrade))


for _command in lab.lab.commands.values():
    if _command not in (lab.play, lab.shop_images):
        vms.add_command(_command)


def main() -> None:
    lab.run(vms, "lab.vms")


if __name__ == "__main__":
    main()
