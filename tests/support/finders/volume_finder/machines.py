"""Plays machines: their disks, their containers, and what their agents do with both."""

import dataclasses
import datetime as dt
from collections.abc import Iterable, Iterator
from typing import Protocol

from msgspec.structs import replace

from common.errors import Conflict
from common.model.extension_labels import STACK
from common.model.node import NodeDescription
from common.model.task import Task, TaskState, TaskStatus
from common.model.task_template import build_template_context, expand
from common.protocol import local_volumes as actions
from common.protocol.local_volumes import (
    LocalVolume,
    VolumeCopyMetadata,
    VolumeReply,
    VolumeRequest,
)


@dataclasses.dataclass(eq=False)
class Copy:
    """One directory. Its files are the numbers of the writes that it has taken."""

    writes: set[int] = dataclasses.field(default_factory=set)
    stack: str = ""
    mark: VolumeCopyMetadata | None = None
    moved_by: str = ""


@dataclasses.dataclass(frozen=True)
class Use:
    """A mount of a container. `volume` is the name of a volume, or the path of a bind mount."""

    volume: str
    copy: Copy
    target: str
    read_only: bool


@dataclasses.dataclass(eq=False)
class Container:
    task: Task
    machine: "Machine"
    uses: list[Use]
    state: TaskState = TaskState.READY

    @property
    def service(self) -> str:
        return self.task.service_annotations.name

    def __str__(self) -> str:
        return f"{self.service}.{self.task.slot} on {self.machine.name}"


class Witness(Protocol):
    def started(self, container: Container) -> None: ...
    def swapped(self, machine: "Machine", volume: str, copy: Copy) -> None: ...
    def deleted(self, volume: str, copy: Copy) -> None: ...


class Machine:
    """A machine. It keeps its name and its disk when it joins again with another `node_id`."""

    def __init__(self, name: str, witness: Witness) -> None:
        self.name = name
        self.node_id = ""
        self.is_on = True
        self.is_cut_off = False
        self.is_connected = False
        self.lag_s = 0.05  # how long its hello and its reports of volumes take
        self.volumes: dict[str, Copy] = {}
        self.paths: dict[str, Copy] = {}  # directories for bind mounts, which every machine has
        self.containers: dict[str, Container] = {}  # by task id
        self.incoming: dict[str, Copy] = {}  # by the id of a move
        self._witness = witness

    def copy_of(self, volume: str) -> Copy | None:
        return (self.paths if volume.startswith("/") else self.volumes).get(volume)

    def running(self) -> Iterator[Container]:
        return (one for one in self.containers.values() if one.state is TaskState.RUNNING)

    def is_in_use(self, copy: Copy) -> bool:
        """Whether a container has `copy`. Those that have ended count as pruned."""
        live = (one for one in self.containers.values() if not one.state.has_ended)
        return any(use.copy is copy for one in live for use in one.uses)

    def end_containers(self, state: TaskState) -> None:
        for container in self.containers.values():
            if not container.state.has_ended:
                container.state = state

    def work(self, tasks: Iterable[Task], node: NodeDescription) -> dict[str, TaskState]:
        """Take each assigned task one step further, and return the states that are news.

        Stops come before starts, as the agent's fence has it.
        """
        assigned = {task.id: task for task in tasks if task.status.state.on_node}
        for id, container in list(self.containers.items()):
            if container.state.has_ended:
                continue
            if id not in assigned or not assigned[id].desired_state.to_run:
                container.state = TaskState.SHUTDOWN
        states = {id: self._advance(task, node) for id, task in assigned.items()}
        return {id: state for id, state in states.items() if state > assigned[id].status.state}

    def status(self, task_id: str, state: TaskState, now: dt.datetime) -> TaskStatus:
        return TaskStatus(state=state, timestamp=now)

    def _advance(self, task: Task, node: NodeDescription) -> TaskState:
        container = self.containers.get(task.id)
        if container is None:
            if not task.desired_state.to_run:
                return TaskState.SHUTDOWN
            if task.status.state >= TaskState.STARTING:
                return TaskState.FAILED
            container = self.containers[task.id] = Container(task, self, self._mount(task, node))
        if container.state is TaskState.READY and task.desired_state > TaskState.READY:
            container.state = TaskState.RUNNING
            self._witness.started(container)
        elif container.state is TaskState.RUNNING and task.desired_state is TaskState.COMPLETE:
            container.state = TaskState.COMPLETE
        return container.state

    def _mount(self, task: Task, node: NodeDescription) -> list[Use]:
        uses = []
        for mount in task.spec.container_spec.mounts if task.spec.container_spec else ():
            name = (
                expand(mount.source, build_template_context(task, node))
                if "{{" in mount.source
                else mount.source
            )
            if mount.type == "bind":
                copy = self.paths.setdefault(name, Copy())
            else:
                labels = mount.volume_options.labels if mount.volume_options else {}
                copy = self.volumes.setdefault(name, Copy(stack=labels.get(STACK, "")))
                copy.mark = replace(copy.mark or VolumeCopyMetadata(), is_kept=True)
            uses.append(Use(name, copy, mount.target, mount.read_only))
        return uses

    def serve(self, request: VolumeRequest) -> VolumeReply:
        """Answer a request of the leader, as `worker/volumes/request_handler.py` does."""
        name, found = request.name, []
        match request.action:
            case actions.LIST:
                names = [one for one in self.volumes if name in ("", one)]
                found = [
                    LocalVolume(name=n, size=1000 * len(self.volumes[n].writes)) for n in names
                ]
            case actions.OFFER:
                self.find(name)
            case actions.PLACE:
                self._place(name, request.move_id)
            case actions.SET_ASIDE:
                if name in self.volumes or request.new_name not in self.volumes:
                    self._rename(name, request.new_name)
            case actions.SWAP:
                self._swap(name, request.new_name, request.old_name)
                self._witness.swapped(self, name, self.find(name))
            case actions.REMOVE:
                if name in self.volumes:
                    self.remove(name)
            case actions.DISCARD:
                self.incoming.pop(request.move_id, None)
            case actions.MARK:
                for marked in request.marks.keys() & self.volumes.keys():
                    self.volumes[marked].mark = request.marks[marked]
            case _:
                raise AssertionError(f"the simulated node cannot {request.action} volumes")
        return VolumeReply(request_id="", is_done=True, volumes=tuple(found), free_bytes=10**9)

    def find(self, name: str) -> Copy:
        if name not in self.volumes:
            raise Conflict(f"volume {name} is not on this node")
        return self.volumes[name]

    def remove(self, name: str) -> None:
        if self.is_in_use(self.find(name)):
            raise Conflict(f"volume {name} is in use")
        self._witness.deleted(name, self.volumes.pop(name))

    def _place(self, name: str, move_id: str) -> None:
        if name in self.volumes:
            if self.volumes[name].moved_by != move_id:
                raise Conflict(f"a volume {name} was created here during the move; remove it")
        elif move_id not in self.incoming:
            raise Conflict(f"the copy of volume {name} is gone from this node")
        else:
            self.volumes[name] = self.incoming.pop(move_id)
            self.volumes[name].mark = VolumeCopyMetadata(is_kept=True)

    def _rename(self, name: str, new_name: str) -> None:
        self.find(name)
        if new_name in self.volumes:
            raise Conflict(f"volume {new_name} already exists; remove it")
        self.volumes[new_name] = self.volumes.pop(name)

    def _swap(self, name: str, new: str, old: str) -> None:
        if new not in self.volumes:
            return
        if name in self.volumes:
            self._rename(name, old)
            self.volumes[new].stack = self.volumes[old].stack
        self._rename(new, name)
