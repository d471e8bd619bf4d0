"""Users who change a lab cluster at random, and later check that it has kept what it acknowledged.

Each user has objects of their own, and runs in a thread. They repeat a request that fails, as
people do, so in the end they know what the cluster must contain.
"""

import base64
import contextlib
import itertools
import json
import random
import time
from collections.abc import Callable, Iterable
from typing import Any

from lab import images
from lab.api import ApiError, wait_until
from lab.machine import Machine
from lab.namespaces import LabError
from lab.scenario import SERVICE, Scenario

REPEAT_S = 90.0  # a request must succeed within this time, because no fault lasts that long

# Appends a numbered line to each volume, and then acknowledges it outside of all machines. Like a
# database, it continues to write for a while after its stop signal. `run` is new for each process.
_WRITER = """
read run </proc/sys/kernel/random/uuid; n=0; left=-1; trap left=5 TERM
while [ $left != 0 ]; do
    n=$((n + 1))
    for name in $VOLUMES; do
        echo "$run $n" >>"/${name%%-*}/log" && echo "$run $n" >>"/acknowledged/$name"
    done
    [ $left -gt 0 ] && left=$((left - 1))
    usleep 250000
done
"""


class User:
    """Sends requests to random managers. `operations` are the things that this user does."""

    def __init__(
        self,
        story: Scenario,
        managers: list[Machine],
        rng: random.Random,
        say: Callable[[str], None],
    ) -> None:
        self._story = story
        self._managers = managers
        self._rng = rng
        # How often a request is repeated depends on timing, and must not change later operations.
        self._routes = random.Random(rng.random())
        self._say = say

    @property
    def operations(self) -> list[Callable[[], None]]:
        raise NotImplementedError

    def wrong(self) -> list[str]:
        """Return each difference between the cluster and what it has acknowledged."""
        raise NotImplementedError

    def clean_up(self) -> None:
        """Remove what this user has created."""

    def work(self, is_over: Callable[[], bool]) -> None:
        """Do all operations in a random order, again and again."""
        while True:
            for operation in self._rng.sample(self.operations, len(self.operations)):
                if is_over():
                    return
                operation()
                time.sleep(self._rng.uniform(0, 1.5))

    def _insist(self, what: str, request: Callable[[Machine], object]) -> None:
        def done() -> bool:
            request(self._routes.choice(self._managers))
            return True

        wait_until(done, what, REPEAT_S, 0.3)
        self._say(what)

    def _try(self, *arguments: str) -> bool:
        """Run a command once. If it fails, the cluster may or may not have carried it out."""
        try:
            self._story.shoal(self._routes.choice(self._managers), *arguments, quiet=True)
        except LabError as error:
            if "Traceback" in str(error):
                raise
            self._say(str(error))
            return False
        self._say(" ".join(arguments))
        return True

    def _change(self, what: str, path: str, change: Callable[[dict[str, Any]], None]) -> None:
        """Change the spec of the service or node at `path`."""

        def request(machine: Machine) -> None:
            found = machine.api.get(path, deadline_s=5)
            change(found["Spec"])
            version = found["Version"]["Index"]
            machine.api.post(f"{path}/update", found["Spec"], deadline_s=5, version=version)

        self._insist(what, request)


class Clerk(User):
    """Creates and removes secrets and configs."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._numbers = itertools.count(1)
        self._kept: list[str] = []  # paths in the API
        # A frozen daemon carries out a request after its sender has given up, and would create
        # these again. So they are not removed during the faults.
        self._in_doubt: set[str] = set()

    @property
    def operations(self) -> list[Callable[[], None]]:
        return [lambda: self._create("secrets"), lambda: self._create("configs"), self._remove]

    def _create(self, kind: str) -> None:
        name = f"record-{next(self._numbers)}"
        body = {"Name": name, "Data": base64.b64encode(name.encode()).decode()}

        def request(machine: Machine) -> None:
            try:
                _unless(409, lambda: machine.api.post(f"/{kind}/create", body, deadline_s=5))
            except LabError:
                self._in_doubt.add(f"/{kind}/{name}")
                raise

        self._insist(f"create /{kind}/{name}", request)
        self._kept.append(f"/{kind}/{name}")

    def _remove(self) -> None:
        chance = self._rng.random()  # drawn in any case, so that timing changes no later operation
        if certain := [path for path in self._kept if path not in self._in_doubt]:
            path = certain[int(chance * len(certain))]
            self._kept.remove(path)
            self._insist(
                f"remove {path}", lambda one: _unless(404, lambda: one.api.delete(path, 5))
            )

    def wrong(self) -> list[str]:
        wrong = []
        for machine in self._managers:
            there = {
                f"/{kind}/{one['Spec']['Name']}"
                for kind in ("secrets", "configs")
                for one in machine.api.get(f"/{kind}")
            }
            wrong += [f"{machine.name} has lost {path}" for path in set(self._kept) - there]
            wrong += [f"{machine.name} still has {path}" for path in there - set(self._kept)]
        return wrong

    def clean_up(self) -> None:
        self._in_doubt.clear()
        while self._kept:
            self._remove()


class Resident(User):
    """Keeps standalone containers with the policy unless-stopped, also on an attachable overlay."""

    NETWORKS = ("bridge", "residents")

    def start(self) -> None:
        overlay = {"Name": "residents", "Driver": "overlay", "Attachable": True}
        self._managers[0].api.post("/networks/create", overlay)
        for machine, network in itertools.product(self._story.cluster.machines, self.NETWORKS):
            body = {
                "Image": images.web_name(1),
                "Healthcheck": {"Test": ["NONE"]},
                "HostConfig": {"NetworkMode": network, "RestartPolicy": {"Name": "unless-stopped"}},
            }
            machine.api.post("/containers/create", body, name=f"on-{network}")
            machine.api.post(f"/containers/on-{network}/start")

    def wrong(self) -> list[str]:
        return [
            f"container on-{network} of {machine.name} does not run: {state}"
            for machine, network in itertools.product(self._story.cluster.machines, self.NETWORKS)
            for state in [machine.api.get(f"/containers/on-{network}/json")["State"]]
            if state["Status"] != "running"
        ]

    def clean_up(self) -> None:
        for machine, network in itertools.product(self._story.cluster.machines, self.NETWORKS):
            machine.api.delete(f"/containers/on-{network}", force=1)
        self._insist("remove network residents", lambda one: one.api.delete("/networks/residents"))


class Operator(User):
    """Scales and updates the demo's service, and drains nodes."""

    def __init__(self, *arguments: Any, replicas: int, version: int) -> None:
        super().__init__(*arguments)
        self.replicas = replicas
        self.version = version

    @property
    def operations(self) -> list[Callable[[], None]]:
        return [self._scale, self._scale, self._update, self._update, self._drain]

    def _scale(self) -> None:
        self.replicas = self._rng.choice([2, 3, 4, 6])
        mode = {"Replicated": {"Replicas": self.replicas}}
        what = f"scale {SERVICE} to {self.replicas}"
        self._change(what, f"/services/{SERVICE}", lambda spec: spec.update(Mode=mode))

    def _update(self) -> None:
        self.version = 3 - self.version
        image = images.web_name(self.version)

        def change(spec: dict[str, Any]) -> None:
            spec["TaskTemplate"]["ContainerSpec"]["Image"] = image
            spec["UpdateConfig"]["FailureAction"] = "continue"  # faults make new tasks fail

        self._change(f"update {SERVICE} to {image}", f"/services/{SERVICE}", change)

    def _drain(self) -> None:
        name = self._rng.choice(self._story.cluster.machines).name
        self._set_availability(name, "drain")
        time.sleep(self._rng.uniform(0, 2))
        self._set_availability(name, "active")

    def _set_availability(self, name: str, to: str) -> None:
        self._change(f"{name}: {to}", f"/nodes/{name}", lambda spec: spec.update(Availability=to))

    def wrong(self) -> list[str]:
        """Check the nodes. `Chaos.settle` checks the service."""
        nodes = self._managers[0].api.get("/nodes")
        return [
            f"{one['ID']} is drained" for one in nodes if one["Spec"]["Availability"] != "active"
        ]


class Owner(User):
    """Runs a stack whose services write to local volumes all the time.

    `db` has two volumes and no constraint, `pinned` has a constraint, and each of the two slots of
    `shards` has a volume of its own.
    """

    def __init__(self, *arguments: Any, stack: str) -> None:
        super().__init__(*arguments)
        self._stack = stack
        self._directory = self._story.cluster.directory / stack
        (self._directory / "acknowledged").mkdir(parents=True)
        self._pinned_to = self._rng.choice(self._story.cluster.machines).name
        self._release = 0
        # (service, slot) -> its volumes, without the stack's name
        self._slots = {
            ("db", 1): ("data", "wal"),
            ("pinned", 1): ("files",),
            ("shards", 1): ("shard-1",),
            ("shards", 2): ("shard-2",),
        }

    @property
    def operations(self) -> list[Callable[[], None]]:
        return [self.deploy, self._recreate, self._move, self._stop_and_start, self._roll_back]

    def deploy(self) -> None:
        self._release += 1
        file = self._directory / "compose.yaml"
        file.write_text(json.dumps(self._compose()))
        command = ("stack", "deploy", "--detach", "--resolve-image", "never", "-c", str(file))
        self._insist(
            f"deploy release {self._release} of {self._stack}",
            lambda machine: self._story.shoal(machine, *command, self._stack, quiet=True),
        )

    def _recreate(self) -> None:
        self._let_it_start()
        self._try("stack", "rm", self._stack)
        self.deploy()

    def _move(self) -> None:
        """Move the volumes of `db` to the first node that the cluster accepts."""
        machines = self._story.cluster.machines
        for machine in self._rng.sample(machines, len(machines)):
            self._let_it_start()
            if self._try("volume", "move", f"{self._stack}_data", machine.name):
                return

    def _let_it_start(self) -> None:
        """Wait a moment for `db`. Moves are refused during an update, and idle volumes are safe."""

        def is_updated() -> bool:
            api = self._routes.choice(self._managers).api
            service = api.get(f"/services/{self._stack}_db", deadline_s=2)
            tasks = api.get("/tasks", deadline_s=2, filters={"service": [service["ID"]]})
            runs = any(task["Status"]["State"] == "running" for task in tasks)
            state = (service.get("UpdateStatus") or {}).get("State", "completed")
            return runs and state.endswith("completed")

        with contextlib.suppress(LabError):
            wait_until(is_updated, "db runs", 4, 0.1)

    def _stop_and_start(self) -> None:
        service, slot = self._rng.choice(list(self._slots))
        self._try("service", "scale", "--detach", f"{self._stack}_{service}={slot - 1}")
        self.deploy()

    def _roll_back(self) -> None:
        self._try("service", "rollback", "--detach", f"{self._stack}_db")
        self.deploy()

    def _compose(self) -> dict[str, Any]:
        def service(*volumes: str, **deploy: object) -> dict[str, Any]:
            names = " ".join(volumes).replace("shard", "shard-{{.Task.Slot}}")
            return {
                "image": images.web_name(1),
                # With equal commands, they would wait for each other because of /acknowledged.
                "command": ["sh", "-c", _WRITER.replace("$", "$$"), volumes[0]],
                "healthcheck": {"disable": True},
                "environment": {"RELEASE": str(self._release), "VOLUMES": names},
                "volumes": [
                    f"{self._directory}/acknowledged:/acknowledged",
                    *(f"{name}:/{name}" for name in volumes),
                ],
                "deploy": {
                    "replicas": 1,  # or `service scale` would outlive the next deployment
                    "restart_policy": {"delay": "0s"},
                    "update_config": {"failure_action": "continue", "monitor": "100ms"},
                    **deploy,
                },
            }

        here = {"constraints": [f"node.hostname=={self._pinned_to}"]}
        return {
            "services": {
                "db": service("data", "wal"),
                "pinned": service("files", placement=here),
                "shards": service("shard", replicas=2),
            },
            "volumes": {
                **{name: {} for name in ("data", "wal", "files")},
                "shard": {"name": f"{self._stack}_shard-{{{{.Task.Slot}}}}"},
            },
        }

    def wrong(self) -> list[str]:
        """Check that each slot runs the last release, and has every line that it acknowledged."""
        api = self._managers[0].api
        names = {one["ID"]: one["Description"]["Hostname"] for one in api.get("/nodes")}
        wrong = []
        for (service, slot), volumes in self._slots.items():
            filters = {"service": [f"{self._stack}_{service}"], "desired-state": ["running"]}
            tasks = [task for task in api.get("/tasks", filters=filters) if task["Slot"] == slot]
            states = [
                (
                    task["Status"]["State"],
                    f"RELEASE={self._release}" in task["Spec"]["ContainerSpec"]["Env"],
                )
                for task in tasks
            ]
            if states != [("running", True)]:
                wrong.append(f"{service}.{slot} has these tasks (state, up to date): {states}")
                continue
            machine = self._story.cluster.machine(names[tasks[0]["NodeID"]])
            wrong += [text for name in volumes for text in self._wrong_data(machine, name)]
        return wrong

    def _wrong_data(self, machine: Machine, name: str) -> list[str]:
        try:
            # In this order, because the task still writes.
            acknowledged = (self._directory / "acknowledged" / name).read_text().splitlines()
            log = machine.state_dir / "volumes" / f"{self._stack}_{name}" / "_data" / "log"
            lines = log.read_text().splitlines()
        except FileNotFoundError as error:
            return [f"volume {name} on {machine.name}: {error}"]
        return [f"volume {name} on {machine.name} {text}" for text in damage(acknowledged, lines)]

    def clean_up(self) -> None:
        """Remove the stack, and all copies of its volumes."""
        self._story.shoal(self._managers[0], "stack", "rm", self._stack, quiet=True)

        def is_empty(machine: Machine) -> bool:
            for volume in machine.api.get("/volumes")["Volumes"] or ():
                machine.api.delete(f"/volumes/{volume['Name']}")
            if left := [path.name for path in (machine.state_dir / "volumes").glob("*/*")]:
                raise LabError(f"its directory of volumes still has {left}")
            return True

        for machine in self._story.cluster.machines:
            wait_until(lambda one=machine: is_empty(one), f"{machine.name} has no volumes", 40, 0.1)


def damage(acknowledged: Iterable[str], lines: list[str]) -> list[str]:
    """Return what is wrong with the `lines` of a volume. Each names its process first."""
    found = []
    if lost := set(acknowledged) - set(lines):
        found.append(f"lacks {len(lost)} acknowledged lines, such as {min(lost)!r}")
    turns = [run for run, _ in itertools.groupby(line.partition(" ")[0] for line in lines)]
    if len(turns) > len(set(turns)):
        found.append(f"had two writers: {len(set(turns))} processes wrote in {len(turns)} turns")
    return found


def _unless(status: int, request: Callable[[], object]) -> None:
    """Send a request. `status` is the answer if an earlier attempt was carried out."""
    try:
        request()
    except ApiError as error:
        if error.status != status:
            raise
