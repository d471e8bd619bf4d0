"""A lab with Docker or Shoal and a registry, which a batch of projects shares."""

import contextlib
import threading
from collections.abc import Iterator

from bench.docker_swarm import DockerMachine
from lab.cluster import Cluster
from lab.machine import Machine
from tests.support.finders.compare.life_cycles.switch_registry import REGISTRY, SwitchRegistry
from tests.support.lab.hidden_files import hide_from_machines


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
        self, cluster: Cluster, images: SwitchRegistry, projects: int, *, is_power_cut: bool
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
        images = SwitchRegistry(cluster)
        images.start()
        yield Site(cluster, images, projects, is_power_cut=is_power_cut)
