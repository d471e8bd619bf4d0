"""Tests how virtual machines are started, and how long the lab waits for slow ones."""

import itertools
import platform
from pathlib import Path

import pytest

from lab.api import wait_until
from lab.namespaces import LabError
from lab.vm import vm_qemu
from lab.vm.vm_image import ARCHS, Image


@pytest.mark.parametrize("arch", ARCHS)
def test_a_machine_boots_its_disk_with_the_kernel_of_the_image(arch: str, tmp_path: Path) -> None:
    image = Image(tmp_path, arch)
    argv = vm_qemu.command(
        image, "file=x,format=raw", tmp_path / "console", "ip=1", memory=512, cpus=3
    )
    options = dict(itertools.pairwise(argv))
    assert options["-kernel"] == str(tmp_path / "vmlinuz")
    assert options["-drive"] == "file=x,format=raw,if=virtio,cache=unsafe"
    assert options["-append"].startswith("root=/dev/vda ")
    assert options["-append"].endswith(" ip=1")
    assert (options["-m"], options["-smp"]) == ("512", "3")


def test_a_machine_with_another_processor_is_emulated(tmp_path: Path) -> None:
    foreign = "amd64" if platform.machine() == "aarch64" else "arm64"
    assert not vm_qemu.has_kvm(foreign)
    argv = vm_qemu.command(Image(tmp_path, foreign), "file=x", tmp_path / "c", memory=1, cpus=1)
    assert "host" not in argv


@pytest.mark.parametrize(("kvm", "expected"), [(False, ("shift=0", "1")), (True, (None, "2"))])
def test_only_an_emulated_machine_gets_its_own_clock(tmp_path, monkeypatch, kvm, expected):
    monkeypatch.setattr(vm_qemu, "has_kvm", lambda _: kvm)
    image = Image(tmp_path, "amd64")
    argv = vm_qemu.command(image, "file=x", tmp_path / "c", memory=1, cpus=2, own_clock=True)
    options = dict(itertools.pairwise(argv))
    assert (options.get("-icount"), options["-smp"]) == expected


def test_deadlines_are_longer_on_a_slow_computer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOAL_LAB_PATIENCE", "3")
    with pytest.raises(LabError, match=r"not within 0.03 s: it snows"):
        wait_until(lambda: False, "it snows", 0.01, 0.001)
