"""A lab with Docker or Shoal and a registry, which a batch of projects shares."""

import contextlib
import json
import threading
from collections.abc import Iterator
from pathlib import Path

from bench.docker_swarm import DockerMachine
from lab.api import wait_until
from lab.cluster import SUBNET, Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from tests.support import registry
from tests.support.lab.hidden_files import hide_from_machines

REGISTRY = f"{SUBNET[-2]}:5000"  # on the lab's switch


class _ComposeMachine(DockerMachine):
    def daemon_command(self) -> list[str]:
        # The default pools are enough for about 30 projects.
        pool = ["--default-address-pool", "base=10.200.0.0/16,size=24"]
        return [*super().daemon_command(), "--insecure-registry", REGISTRY, *pool]


class Site:
    """A running lab. Its machines reboot when each of its projects asks for that, or has ended.

    So no project meets a reboot that is not one of its own steps.
    """

    def __init__(
        self, cluster: Cluster, images: registry.Registry, projects: int, *, is_power_cut: bool
    ) -> None:
        self.cluster = cluster
        self.images = images
        self.is_oracle = cluster.machine_type is _ComposeMachine
        self._is_power_cut = is_power_cut
        self._changed = threading.Condition()
        self._projects = projects
        self._waiting = 0
        self._boots = 0

    def leave(self) -> None:
        with self._changed:
            self._projects -= 1
            self._changed.notify_all()

    def reboot(self) -> None:
        with self._changed:
            boots = self._boots
            self._waiting += 1
            self._changed.wait_for(lambda: self._boots > boots or self._waiting == self._projects)
            if self._boots > boots:
                return
            try:
                self.cluster.each(self._switch_off)
                self.cluster.each(lambda machine: machine.start_daemon(300))
                if not self.is_oracle:
                    self.cluster.wait_ready(len(self.cluster.machines), 300)
            finally:
                self._waiting = 0
                self._boots += 1
                self._changed.notify_all()

    def _switch_off(self, machine: Machine) -> None:
        if self._is_power_cut:
            machine.kill()
        elif self.is_oracle:
            machine.stop_daemon(300)  # dockerd stops its containers
            machine.halt()
        else:
            machine.reboot(300)


@contextlib.contextmanager
def running(
    prefix: str, projects: int, *, is_oracle: bool, is_power_cut: bool, machines: int = 1
) -> Iterator[Site]:
    """Run a new lab until the block ends. Docker always gets one machine."""
    with contextlib.ExitStack() as stack:
        cluster = Cluster(prefix, settings={"insecure_registries": [REGISTRY]})
        stack.callback(cluster.down)
        if is_oracle:
            cluster.machine_type = _ComposeMachine
            cluster.prepare(1)
            cluster.machines[0].start_daemon(120)
        else:
            hide_from_machines(cluster).up(machines)
        directory = cluster.directory / "registry"
        directory.mkdir()
        images = stack.enter_context(registry.running(directory))
        _serve_on_switch(cluster, directory)
        yield Site(cluster, images, projects, is_power_cut=is_power_cut)


def _serve_on_switch(cluster: Cluster, directory: Path) -> None:
    """Let the machines read the registry in `directory`. This server ends with the switch."""
    if registry.BINARY is None:
        raise LabError("the life cycles need a registry: apt-get install docker-registry")
    config = json.loads((directory / "config.yml").read_text())
    config["http"]["addr"] = REGISTRY
    file = directory / "switch.yml"
    file.write_text(json.dumps(config))
    start = 'setsid --fork "$0" serve "$1" >"$1.log" 2>&1'
    cluster.switch.run(["sh", "-c", start, registry.BINARY, str(file)])
    ask = ["busybox", "wget", "-qO-", f"http://{REGISTRY}/v2/"]
    wait_until(lambda: bool(cluster.switch.run(ask)), "the registry answers", 60, 0.2)
