"""Runs Docker Swarm on lab machines, with a dockerd on each: the first one in PATH."""

import contextlib
from pathlib import Path

from lab.cluster import Cluster
from lab.machine import Machine
from lab.vm.vm_image import Image
from lab.vm.vm_installed import with_docker
from lab.vm.vm_machine import VirtualMachine
from lab.vms.cluster import ARCH, VirtualCluster

# Each machine gets its own, empty directories at these paths, which no setting can change. If
# dockerd found the socket of this computer's containerd, it would use that one.
_SHARED = (Path("/run/containerd"), Path("/run/docker"))


def hide_shared_directories(machine: Machine) -> None:
    """Prepare `machine` for a dockerd with its own containerd."""
    for directory in _SHARED:
        directory.mkdir(exist_ok=True)
        machine.exec("sh", "-c", f"mountpoint -q {directory} || mount -t tmpfs none {directory}")


class DockerMachine(Machine):
    """A lab machine that runs dockerd, with its own containerd, instead of shoald."""

    def daemon_command(self) -> list[str]:
        hide_shared_directories(self)
        settings = self.directory / "daemon.json"
        settings.write_text("{}")  # dockerd reads this file instead of this computer's own settings
        run = self.run_dir
        return [
            "env", "DOCKER_SERVICE_PREFER_OFFLINE_IMAGE=1",  # or each task would ask a registry
            "dockerd", "--host", self.host, "--config-file", str(settings), "--log-level", "warn",
            "--data-root", str(self.state_dir), "--exec-root", str(run / "exec"),
            "--pidfile", str(run / "dockerd.pid"),
            "--cgroup-parent", f"/{self.containers_cgroup}",
            "--exec-opt", "native.cgroupdriver=cgroupfs", "--storage-driver", "overlay2",
            "--userland-proxy=false",
        ]  # fmt: skip


class DockerCluster(Cluster):
    """A Docker swarm of lab machines."""

    machine_type = DockerMachine

    def down(self) -> None:
        super().down()
        for directory in _SHARED:
            # Errors are ignored: the directory may not exist, or this computer's own Docker uses
            # it.
            with contextlib.suppress(OSError):
                directory.rmdir()


class DockerVirtualMachine(VirtualMachine):
    """A virtual machine with Debian's Docker instead of Shoal."""

    socket = "/run/docker.sock"


class DockerVirtualCluster(VirtualCluster):
    """A Docker swarm of virtual machines."""

    machine_type = DockerVirtualMachine

    def _disk(self) -> Image:
        return with_docker(self._debian, ARCH)
