"""Two simulated clusters behind the API that `shoal migrate` uses.

Requests let time pass. Tasks start and end slowly, and on any node that their constraints
allow, as in Docker. After each moment, `Machines.check` looks at the database and the port.
"""

import base64
import copy
import itertools
import marshal
import random
from typing import Any

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.migrate import helper_services, specs
from cli.migrate.state import HELPER, Json, spec_labels
from common.model.extension_labels import STACK

NODES = ("m1", "m2", "m3")
HOME = "m2"  # has the files of all volumes
_NEXT = {"assigned": "starting", "starting": "running"}


class Killed(BaseException):
    """The command has ended at once: no later request of it arrives."""


def service(name: str, *, volume: str = "", port: int = 0, **more: Any) -> Json:
    """Return the spec of a service of the stack `shop`."""
    box: Json = {"Image": "web:1", "Secrets": [{"SecretID": "docker-pw", "SecretName": "pw"}]}
    if volume:
        box["Mounts"] = [{"Type": "volume", "Source": volume, "Target": "/data"}]
    published = [{"Protocol": "tcp", "TargetPort": 80, "PublishedPort": port}] if port else []
    return {
        "Name": f"shop_{name}",
        "Labels": {STACK: "shop"},
        "Mode": {"Replicated": {"Replicas": 1 if volume else 2}},
        "TaskTemplate": {"ContainerSpec": box, "Networks": [{"Target": "docker-net"}]},
        "EndpointSpec": {"Ports": published},
    } | more


class Fake(Client):
    def __init__(self, name: str, machines: "Machines") -> None:
        super().__init__(f"unix:///{name}")
        self.name = name
        self.machines = machines
        self.stream_json: dict[str, dict[str, Json]] = {
            kind: {} for kind in ("services", "secrets", "configs", "networks", "nodes")
        }
        self.tasks: list[Json] = []
        self.homes: list[Json] = []
        for node in NODES:
            self.add("nodes", {}, node, Description={"Hostname": node}, Status={"State": "ready"})

    def add(self, kind: str, spec: Json, name: str = "", **more: Any) -> Json:
        id = f"{self.name}-{name or next(self.machines.numbers)}"
        made = {"ID": id, "Spec": copy.deepcopy(spec), "Version": {"Index": 1}, **more}
        if kind == "networks":
            made |= spec | {"Id": id, "Scope": "swarm"}
        self.stream_json[kind][id] = made
        return made

    def named(self, name: str, kind: str = "services") -> Json:
        return next(one for one in self.stream_json[kind].values() if one["Spec"]["Name"] == name)

    def specs(self) -> dict[str, Json]:
        return {one["Spec"]["Name"]: one["Spec"] for one in self.stream_json["services"].values()}

    def live(self, name: str, *states: str) -> list[Json]:
        states = states or (*_NEXT, "running")
        return [t for t in self.tasks if t["Name"] == name and t["Status"]["State"] in states]

    def call(self, method: str, path: str, *, body: Any = None, query: Any = None, **_: Any) -> Any:
        is_change = method != "GET" and not query.get("dryRun")
        if self.machines.kill_after == 0:
            raise Killed
        if is_change or path in ("/services", "/tasks"):
            self.machines.wait(1)
        answer = self._change(method, path, body, query) if is_change else self._read(path, query)
        answer = marshal.loads(marshal.dumps(answer))  # a fast copy
        if is_change:
            self.machines.after_change(f"{self.name} {method} {path}")
        return answer

    def _read(self, path: str, query: Json) -> Any:
        match path.split("/")[1:]:
            case ["info"]:
                return {"Swarm": {"ControlAvailable": True, "NodeID": f"{self.name}-m1"}}
            case ["tasks"]:
                wanted = (query.get("filters") or {}).get("service")
                return [task for task in self.tasks if not wanted or task["ServiceID"] in wanted]
            case ["images", "json"]:
                return [{"Id": "sha256:1"}]
            case ["containers", _, "json"]:
                return {"State": {"Pid": 1}}
            case ["volumes"]:
                return {"Volumes": []}
            case ["shoal", "volume-homes"]:
                return self.homes
            case [kind]:
                return list(self.stream_json[kind].values())
            case [kind, id] if kind in self.stream_json:
                return self.stream_json[kind][id]
        return []

    def _change(self, method: str, path: str, body: Json, query: Json) -> Any:
        kind, id = path.split("/")[1:3]
        if method == "DELETE":
            gone = self.stream_json[kind].pop(id)
            assert self.name == "shoal" or HELPER in spec_labels(gone["Spec"]), (
                "Docker's is deleted"
            )
            return None
        body = copy.deepcopy(body)
        for network in specs.networks(body) if kind == "services" else ():
            if network["Target"] not in self.stream_json["networks"]:
                network["Target"] = self.named(network["Target"], "networks")["ID"]
        if id == "create":
            assert all(
                one["Spec"]["Name"] != body["Name"] for one in self.stream_json[kind].values()
            )
            return self.add(kind, body)
        found = self.stream_json[kind][id]
        if query["version"] != found["Version"]["Index"]:
            raise ApiError(500, "update out of sequence")
        found |= {"Spec": body, "Version": {"Index": query["version"] + 1}}
        return None

    def tick(self, rng: random.Random) -> None:
        for one in self.stream_json["services"].values():
            if rng.random() < 0.3:
                self._reconcile(one, rng)
            if rng.random() < 0.002:
                one["Version"] = {"Index": one["Version"]["Index"] + 1}
        for task in self.tasks:
            state = task["Status"]["State"]
            if task["ServiceID"] not in self.stream_json["services"]:
                task["DesiredState"] = "remove"
            if task["DesiredState"] == "running":
                if state in _NEXT and rng.random() < 0.4:
                    task["Status"] = self.machines.next_status(self, task, _NEXT[state])
                    if task["Status"]["State"] in ("failed", "rejected"):
                        task["DesiredState"] = "shutdown"
            elif state in (*_NEXT, "running") and rng.random() < 0.08:
                task["Status"] = {"State": "shutdown"}
        self.tasks = [task for task in self.tasks if task["Status"]["State"] != "shutdown"]

    def _reconcile(self, one: Json, rng: random.Random) -> None:
        spec = one["Spec"]
        nodes = [node for node in NODES if self._fits(spec, node)]
        count = 0 if specs.is_job(spec) else specs.replicas(spec)
        slots = dict.fromkeys(nodes, 0) if count is None else {n: n for n in range(1, count + 1)}
        own = [task for task in self.tasks if task["ServiceID"] == one["ID"]]
        for task in own:
            if task["Key"] not in slots and task["DesiredState"] == "running":
                task["DesiredState"] = "remove"
        template = spec["TaskTemplate"]
        gives_up = (template.get("RestartPolicy") or {}).get("Condition") == "none"
        for key, slot in slots.items() if nodes else ():
            tried = [task for task in own if task["Key"] == key and task["Spec"] == template]
            is_there = any(t["Key"] == key and t["DesiredState"] == "running" for t in own)
            if not is_there and not (gives_up and any(t["Status"].get("Err") for t in tried)):
                task = {
                    "Name": spec["Name"],
                    "Key": key,
                    "ServiceID": one["ID"],
                    "Slot": slot,
                    "NodeID": f"{self.name}-{rng.choice(nodes) if slot else key}",
                    "Spec": template,
                    "CreatedAt": f"{next(self.machines.numbers):09}",
                    "DesiredState": "running",
                    "Status": {"State": "assigned"},
                }
                self.tasks.append(task)

    def _fits(self, spec: Json, node: str) -> bool:
        def holds(text: str) -> bool:
            is_named = text.partition("=")[2].lstrip("=") in (node, f"{self.name}-{node}")
            return is_named == ("==" in text)

        return all(map(holds, specs.constraints(spec)))


class Machines:
    """Docker with running `services`, and an empty Shoal."""

    def __init__(self, seed: int, *services: Json) -> None:
        self.rng = random.Random(seed)
        self.numbers = itertools.count()
        self.now = 0.0
        self.docker, self.shoal = Fake("docker", self), Fake("shoal", self)
        self.changes: list[str] = []
        self.kill_after: int | None = None  # number of changes until the command is killed
        self.linked = {HOME}  # nodes on which both clusters have the same volumes
        self.unlinked: set[tuple[str, str]] = set()  # node and volume, after `back`
        self.anonymous: set[str] = set()  # services with files in anonymous volumes
        self.lacking: set[str] = set()  # images that Shoal cannot get
        self.pruned: set[str] = set()  # images that Docker cannot get
        self.needs_db: set[str] = set()  # services that fail unless their cluster runs shop_db
        self.docker.add("networks", {"Name": "net", "Driver": "overlay"}, "net")
        self.docker.add("secrets", {"Name": "pw"}, "pw")
        self._is_checked = False
        for spec in services:
            self.docker.add("services", spec)
        self.wait(60)
        for task in self.docker.tasks:
            if specs.container_spec({"TaskTemplate": task["Spec"]}).get("Mounts"):
                task["NodeID"] = f"docker-{HOME}"
        self._is_checked = True

    def after_change(self, text: str) -> None:
        self.changes.append(text)
        if self.kill_after is not None:
            self.kill_after -= 1

    def sleep(self, seconds: float) -> None:
        self.now += 5 * seconds
        self.wait(3)

    def monotonic(self) -> float:
        return self.now

    def wait(self, moments: int) -> None:
        for _ in range(moments):
            self.docker.tick(self.rng)
            self.shoal.tick(self.rng)
            if self._is_checked:
                self.check()

    def next_status(self, cluster: Fake, task: Json, state: str) -> Json:
        box, node = task["Spec"]["ContainerSpec"], task["NodeID"][-2:]
        program = box.get("Command", [""])[0]
        if box["Image"] in (self.lacking if cluster is self.shoal else self.pruned):
            return {"State": "rejected", "Err": "no such image"}
        if program == "chroot":
            failed = {"State": "failed", "Err": "exit 3", "ContainerStatus": {"ExitCode": 3}}
            return {"State": "complete"} if self._script(node, *box["Command"][4:]) else failed
        if program.startswith("/"):
            return {"State": "failed", "Err": f"{program}: not found"}
        if state == "running" and task["Name"] in self.needs_db:
            return {"State": state} if cluster.live("shop_db", "running") else _NO_DB
        return {"State": state, "ContainerStatus": {"ContainerID": task["Name"]}}

    def _script(self, node: str, text: str, _: str, *arguments: str) -> bool:
        if text == helper_services.NO_ANONYMOUS:
            return not self.anonymous & {*arguments}
        change = self.unlinked.add if text == helper_services.UNLINK else self.unlinked.discard
        change((node, arguments[0]))
        return node in self.linked

    def check(self) -> None:
        databases = [*self.docker.live("shop_db"), *self.shoal.live("shop_db")]
        assert len(databases) <= 1, "the database runs twice"
        assert all(task["NodeID"].endswith(HOME) for task in databases), "it has no files"
        assert not (self.unlinked and self.shoal.live("shop_db")), "it starts empty"
        if "shop_web" in self.docker.specs():
            cluster = self.answering()
            assert cluster, "nobody answers the port"
            has_db = "shop_db" in self.docker.specs()
            assert has_db or cluster.live("shop_app", "running"), "requests reach no app"

    def answering(self) -> Fake | None:
        """Return the cluster that gets the requests to the port of shop_web."""
        here = self.shoal.specs().get("shop_web")
        for cluster in (self.shoal, self.docker)[not here or specs.has_closed_ports(here) :]:
            if any(t["DesiredState"] == "running" for t in cluster.live("shop_web", "running")):
                return cluster
        return None

    def secret(self, name: str) -> bytes:
        return base64.b64decode(self.shoal.named(name, "secrets")["Spec"]["Data"])


_NO_DB = {"State": "failed", "Err": "no database"}
