"""Run a command as root on Debian in a virtual machine: `python -m lab.vm COMMAND…`.

This is for features that this computer's kernel lacks. The command starts in a copy of this
project, with its virtual environment as .venv. This program's standard input, output and exit code
are those of the command, or 125 if the machine fails. Changes to the disk are lost after the
command. Without KVM, the machine is emulated, about 20 times slower.
"""

import contextlib
import io
import os
import shlex
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import click

from lab.namespaces import LabError
from lab.vm import vm_qemu
from lab.vm.vm_image import ARCHS, JOB, PROJECT, RELEASES, TREE, Image, image

_LEFT_OUT = {".git", ".venv", ".hypothesis", ".mypy_cache", ".pytest_cache", ".ruff_cache"}
_LEFT_OUT |= {"node_modules"}

_SCRIPT = f"""\
cd {TREE} && ln -s /opt/venv .venv
# The VM has no DNS server. With this address, name look-ups fail at once instead of timing out.
echo nameserver 127.0.0.1 >/etc/resolv.conf
export HOME=/root PATH=/opt/venv/bin:$PATH LANG=C.UTF-8 SHOAL_LAB_VM=1
COMMAND </dev/virtio-ports/input >/dev/virtio-ports/output 2>&1
echo $? >/dev/virtio-ports/status
systemctl poweroff --force --force
"""


@click.command(help=__doc__, context_settings={"ignore_unknown_options": True})
@click.option(
    "--debian",
    type=click.Choice(list(RELEASES)),
    default="12",
    show_default=True,
    help="Debian release of the VM.",
)
@click.option(
    "--arch",
    type=click.Choice(ARCHS),
    default="amd64",
    show_default=True,
    help="Architecture of the VM.",
)
@click.option("--stock", is_flag=True, help="Use a VM without .venv and test tools.")
@click.option("--memory", default=3072, show_default=True, help="Memory of the VM in MiB.")
@click.option("--cpus", default=2, show_default=True, help="CPUs of the VM.")
@click.option(
    "--own-clock",
    is_flag=True,
    help="Without KVM, use one CPU and slow the clock down with it, so that timeouts still fit.",
)
@click.option("--reboots", is_flag=True, help="Let the VM reboot. COMMAND then runs again.")
@click.option("--console", type=click.Path(dir_okay=False), help="File for the VM's kernel log.")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def main(
    debian: str,
    arch: str,
    stock: bool,
    memory: int,
    cpus: int,
    own_clock: bool,
    reboots: bool,
    console: str | None,
    command: tuple[str, ...],
) -> None:
    try:
        disk = image(debian, arch, "stock" if stock else "tests")
        drive = f"file={disk.disk},format=raw,snapshot=on"
        options = () if reboots else ("-no-reboot",)
        code = run(
            disk, drive, command, options, console, memory=memory, cpus=cpus, own_clock=own_clock
        )
        sys.exit(code)
    except LabError as error:
        click.echo(f"lab.vm: {error}", err=True)
        sys.exit(125)


def run(
    disk: Image,
    drive: str,
    command: Sequence[str],
    options: Sequence[str] = ("-no-reboot",),
    console: str | None = None,
    *,
    memory: int = 3072,
    cpus: int = 2,
    own_clock: bool = False,
) -> int:
    """Run a command in a virtual machine, and return its exit code.

    `drive` is the value of QEMU's option `-drive`, and `options` are further options. Raises
    LabError if QEMU is missing, or if the machine ends before the command does.
    """
    with tempfile.TemporaryDirectory(prefix="lab-vm-") as directory:
        tree, status = Path(directory, "tree.tar"), Path(directory, "status")
        log = Path(console or Path(directory, "console"))
        _pack(tree, shlex.join(command))
        argv = vm_qemu.command(disk, drive, log, memory=memory, cpus=cpus, own_clock=own_clock)
        with _running([*argv, *_channels(tree, status), *options]) as machine:
            assert machine.stdout is not None
            # Copy the output through a pipe. If standard output is a file, QEMU would open it
            # again, and the output of QEMU and of other programs would overwrite each other.
            while data := os.read(machine.stdout.fileno(), 1 << 16):
                sys.stdout.buffer.write(data)
                sys.stdout.flush()
            machine.wait()
        try:
            return int(status.read_text())
        except (FileNotFoundError, ValueError) as error:
            lines = log.read_text(errors="replace").splitlines()[-20:]
            raise LabError("the machine ended by itself:\n" + "\n".join(lines)) from error


@contextlib.contextmanager
def _running(argv: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    try:
        machine = subprocess.Popen(argv, stdout=subprocess.PIPE)
    except FileNotFoundError as error:
        raise LabError(f"{argv[0]} is missing: run tests/support/install/packages.sh vm") from error
    try:
        yield machine
    finally:
        machine.kill()
        machine.wait()


def _channels(tree: Path, status: Path) -> list[str]:
    """Return QEMU's options for the disk with the project, the network, and the command's streams.

    The command's exit code is written to the file `status`.
    """
    return [
        *("-drive", f"file={tree},format=raw,if=virtio,readonly=on"),
        *("-nic", "user,model=virtio-net-pci,restrict=on"),
        *("-device", "virtio-serial"),
        # Input and output have separate ports: a port takes no output after its input has ended.
        *("-chardev", "stdio,id=input,signal=off"),
        *("-device", "virtserialport,chardev=input,name=input"),
        *("-chardev", "file,id=output,path=/dev/stdout,append=on"),
        *("-device", "virtserialport,chardev=output,name=output"),
        *("-chardev", f"file,id=status,path={status}"),
        *("-device", "virtserialport,chardev=status,name=status"),
    ]


def _pack(path: Path, command: str) -> None:
    """Write a tar file with the project and with the script that the machine runs."""
    data = _SCRIPT.replace("COMMAND", command).encode()
    with tarfile.open(path, "w") as tar:
        tar.add(PROJECT, ".", filter=_wanted)
        script = tarfile.TarInfo(JOB)
        script.size = len(data)
        tar.addfile(script, io.BytesIO(data))


def _wanted(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    member.uid = member.gid = 0
    return None if Path(member.name).name in _LEFT_OUT else member


if __name__ == "__main__":
    main()
