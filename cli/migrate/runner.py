"""Does the steps of a move. After each round of steps, it reads both clusters again."""

import base64
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.client.registry_auth import registry_auth_header
from cli.migrate import compose_projects, helper_services, images, prechecks, specs, steps
from cli.migrate.state import (
    SOURCE,
    DockerService,
    Json,
    MigrationState,
    OriginalPlacement,
    spec_labels,
)
from cli.migrate.state_reader import StateReader
from cli.migrate.steps import Done, MigrationStep, StepKind
from common.reason_codes import Reason

SETTLE_S = 3.0  # no API tells when all nodes have changed their rules for a port
WARM_UP_S = 30.0
WATCH_S = 5.0
REPEATS_MAX = 10  # of one step; more mean that somebody undoes it

BlockerCheck = Callable[[MigrationState, Sequence[str]], Iterator[str]]
Decide = Callable[[MigrationState, Sequence[str], Done], list[MigrationStep]]


def migration_blockers(
    shoal: Client, world: MigrationState, stacks: Sequence[str]
) -> Iterator[str]:
    """Yield why the stacks cannot move: `prechecks`, and what Shoal's managers would refuse."""
    yield from prechecks.move_blockers(world, stacks)
    olds = steps.services_to_move(world, stacks)
    records = {
        old.name: steps.find_task_placement(world, old, olds) or OriginalPlacement(())
        for old in olds
    }
    for stack in stacks:
        coming = [old for old in olds if old.stack == stack and old.name not in world.new]
        body: Json = {"Name": stack, "Networks": [], "Configs": [], "Secrets": []}
        body["Services"] = [
            specs.running_shoal_spec(old.spec, records[old.name], world.shoal.nodes, is_open=False)
            for old in coming
        ]
        for kind, name in steps.objects_missing_in_shoal(world, coming):
            spec = world.old_parts[kind, name].spec
            body[f"{kind.capitalize()}s"].append(_with_data(kind, spec, b"unknown"))
        try:
            if coming:
                shoal.post(f"/shoal/stacks/{stack}", body, dryRun=True, prune=False)
        except ApiError as error:
            yield str(error)


def _with_data(kind: str, spec: Json, data: bytes) -> Json:
    return spec | {"Data": base64.b64encode(data).decode()} if _lacks_data(kind, spec) else spec


def _lacks_data(kind: str, spec: Json) -> bool:
    return kind == "secret" and not spec.get("Driver") and not spec.get("Data")


class MigrationRunner:
    """Moves stacks. `say` gets a line for each step. `timeout_s` limits each wait."""

    def __init__(
        self,
        docker: Client,
        shoal: Client,
        say: Callable[[str], object],
        timeout_s: float,
        *,
        with_login: bool = False,
    ) -> None:
        self._docker = docker
        self._shoal = shoal
        self._say = say
        self._timeout_s = timeout_s
        self._with_login = with_login
        self._reader = StateReader(docker, shoal)
        self._done: Counter[MigrationStep] = Counter()
        self._is_back = False

    def move_to_shoal(self, stacks: Sequence[str]) -> None:
        """Move the stacks to Shoal. Raises CliError."""
        world = self._reader.read_state()
        _refuse(migration_blockers(self._shoal, world, stacks))
        for line in prechecks.behaviour_differences(world, stacks):
            self._say(f"Note: {line}")
        self._run(stacks, prechecks.move_blockers, steps.next_steps_to_shoal)

    def move_to_docker(self, stacks: Sequence[str]) -> None:
        """Move the stacks back to Docker. Raises CliError."""
        self._is_back = True
        _refuse(prechecks.move_back_blockers(self._reader.read_state(), stacks))
        self._run(stacks, prechecks.move_back_blockers, steps.next_steps_to_docker)

    def _run(self, stacks: Sequence[str], against: BlockerCheck, decide: Decide) -> None:
        for client in (self._shoal, *[self._docker] * self._reader.is_manager):
            helper_services.remove_stale_helpers(client)
        since = time.monotonic()
        while True:
            world = self._reader.read_state()
            _refuse(against(world, stacks))
            todo = decide(world, stacks, self._done)
            if not todo:
                return
            waited_s = time.monotonic() - since
            if todo[0].do not in (StepKind.WAIT, StepKind.WARM_UP, StepKind.WATCH):
                self._do_all(world, todo)
                since = time.monotonic()
            elif waited_s > WARM_UP_S and (late := [s for s in todo if s.do is StepKind.WARM_UP]):
                self._done.update(late)
            elif waited_s > self._timeout_s:
                names = " ".join(stacks)
                lines = (f"{step.name}: {step.text}" for step in todo)
                last = (
                    f"gave up after {self._timeout_s:g} s: `shoal migrate move {names}` goes on to "
                    f"Shoal, `shoal migrate back {names}` to Docker"
                )
                _refuse(iter((*lines, last)))
            elif todo[0].do is StepKind.WATCH:
                time.sleep(WATCH_S)
                self._done.update(todo)
            else:
                time.sleep(helper_services.POLL_S)

    def _do_all(self, world: MigrationState, todo: list[MigrationStep]) -> None:
        parts = [world.old_parts[s.where, s.name] for s in todo if s.do is StepKind.CREATE_PART]
        ids = {part.name: part.source for part in parts if _lacks_data(part.kind, part.spec)}
        data = (
            helper_services.read_docker_secrets(self._docker, ids, self._timeout_s) if ids else {}
        )
        for step in todo:
            self._done[step] += 1
            if self._done[step] > REPEATS_MAX:
                raise CliError(f"{step.name}: {step.text} again and again: who else changes it?")
            try:
                self._do(world, step, data)
            except ApiError as error:
                if error.reason is not Reason.OUT_OF_SEQUENCE:
                    raise CliError(f"{step.name}: {error}") from error
                # The object has changed since it was read, so decide again.
                if step.do in (StepKind.RETRY_OLD, StepKind.RETRY_NEW):
                    del self._done[step]
                return
            if step.text:
                self._say(f"{step.name}: {step.text}")

    def _do(self, world: MigrationState, step: MigrationStep, data: dict[str, bytes]) -> None:
        shoal, name = self._shoal, step.name
        match step.do:
            case StepKind.CHECK_VOLUME:
                self._check_volume(name, step.where)
            case StepKind.CHECK_IMAGE:
                login = self._login(step.spec)
                remedy = images.missing_image_remedy(specs.container_spec(step.spec)["Image"])
                helper_services.check_image_pull(
                    shoal, step.spec, step.where, login, self._timeout_s, remedy
                )
            case StepKind.CHECK_OLD_IMAGE:
                remedy = f"run `docker pull {specs.container_spec(step.spec)['Image']}` there"
                helper_services.check_image_pull(
                    self._docker, step.spec, step.where, {}, self._timeout_s, remedy
                )
            case StepKind.CHECK_ANONYMOUS:
                _refuse(self._anonymous(world, step.services, step.where))
            case StepKind.UNLINK:
                helper_services.unlink_volume(shoal, name, step.where, self._timeout_s)
            case StepKind.LABEL_NODE:
                node = shoal.get(f"/nodes/{world.shoal.nodes[name].id}")
                spec = node["Spec"] | {"Labels": step.spec | spec_labels(node["Spec"])}
                shoal.post(f"/nodes/{node['ID']}/update", spec, version=node["Version"]["Index"])
            case StepKind.CREATE_PART:
                part = world.old_parts[step.where, name]
                spec = part.spec | {"Labels": spec_labels(part.spec) | {SOURCE: part.source}}
                shoal.post(
                    f"/{part.kind}s/create", _with_data(part.kind, spec, data.get(name, b""))
                )
            case StepKind.REMOVE_PART:
                shoal.delete(f"/{step.where}s/{world.new_parts[step.where, name].source}")
            case StepKind.PUT:
                self._put(world, step.spec)
            case StepKind.RETRY_NEW:
                self._put(world, specs.with_force_update(world.new[name].spec))
            case StepKind.REMOVE:
                shoal.delete(f"/services/{world.new[name].id}")
            case StepKind.SETTLE:
                time.sleep(SETTLE_S)
            case _:
                self._change_old(world, world.old[name], step)

    def _check_volume(self, volume: str, node: str) -> None:
        if reason := helper_services.volume_mismatch_reason(
            self._shoal, volume, node, self._timeout_s
        ):
            remedy = "run `shoal migrate node` there"
            if self._is_back:
                remedy = "Docker would start without the present files"
            raise CliError(f"{reason}: {remedy}")

    def _anonymous(
        self, world: MigrationState, services: Sequence[str], node: str
    ) -> Iterator[str]:
        def have_files(*names: str) -> bool:
            tasks = (task for name in names for task in steps.running_docker_tasks(world, name))
            ids = [task.container for task in tasks if task.node == node]
            return bool(ids) and helper_services.has_anonymous_volume_data(
                self._shoal, ids, node, self._timeout_s
            )

        if have_files(*services):  # as a rule, one helper is enough for a node
            for name in filter(have_files, services):
                yield (
                    f"{name}: Docker would delete the files of its anonymous volume on {node} (see "
                    "`docker inspect` there): copy them to a named volume and mount that, or drop "
                    "them by mounting a tmpfs"
                )

    def _login(self, spec: Json) -> dict[str, str]:
        return registry_auth_header(specs.container_spec(spec)["Image"]) if self._with_login else {}

    def _put(self, world: MigrationState, spec: Json) -> None:
        new, login = world.new.get(spec["Name"]), self._login(spec)
        if new is None:
            self._shoal.post("/services/create", spec, login)
        else:
            self._shoal.post(f"/services/{new.id}/update", spec, login, version=new.version)

    def _change_old(self, world: MigrationState, old: DockerService, step: MigrationStep) -> None:
        if old.service is None:
            for container in old.containers:
                (
                    compose_projects.stop_container
                    if step.do is StepKind.STOP_OLD
                    else compose_projects.start_container
                )(self._docker, container)
            return
        spec = old.service["Spec"]
        if step.do is StepKind.STOP_OLD:
            spec = specs.stopped_docker_spec(spec, step.record)
        elif step.do is StepKind.START_OLD:
            # Docker knows no homes: without a constraint, it would start on any node.
            spec = specs.pin_to_nodes(specs.spec_before_stop(spec), step.record, world.docker.nodes)
        else:
            spec = specs.with_force_update(spec)
        version = old.service["Version"]["Index"]
        self._docker.post(f"/services/{old.service['ID']}/update", spec, version=version)


def _refuse(lines: Iterator[str]) -> None:
    if found := list(dict.fromkeys(lines)):
        raise CliError("\nError: ".join(found))
