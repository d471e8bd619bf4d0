"""One lab machine with markers in the stack blog and on the host, and the holders' stack shop.

Everything that a drawn request can name is made here. The lab machine stands for the host.
"""

import base64
import contextlib
import http.client
import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from common.model import extension_labels as labels
from lab import images
from lab.api import ApiError, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from tests.support import registry
from tests.support.finders.role_finder.holder import Holder
from worker.network.netns_syscalls import setns_net

MARKER = re.compile(r"marker-of-[a-z-]+")
OWN_MARKER = "marker-of-own-environment"  # only the role discover may not read this one
ROLES = ("deploy", "view", "discover")
PROBED = "end-of-probe"
PREVIEW = "blog-1"  # the holders have it by the pattern blog-*
OWN_STACKS = ("shop", PREVIEW)
SHARED_STACKS = ("stage", "copy")
# The further stack of each holder that has the shared ones
_SHARERS = {"ci": "live", "ci-renewed": "live", "guest": "pr-*", "remover": "pr-*", "heir": "pr-*"}

# These are ports of the lab machine, which has a network of its own.
REGISTRY, HOST_SERVER = "127.0.0.1:5000", "127.0.0.1:8099"
HOST_PORT, INGRESS_PORT = 8081, 8082
IMAGE, PRIVATE_IMAGE = f"{REGISTRY}/shop/app:1", f"{REGISTRY}/blog/private:1"
_LOGIN = {"username": registry.USER, "password": registry.PASSWORD, "serveraddress": REGISTRY}
# These fields make a service a job without tasks, from which backup jobs are derived.
JOB = {"Mode": {"ReplicatedJob": {"MaxConcurrent": 0, "TotalCompletions": 0}}, "UpdateConfig": None}
_SERVICE = "com.docker.swarm.service.name"
_MS = 1_000_000
_BLOG = """mkdir -p /www /private; echo blog >/www/index.html
echo marker-of-private-port >/private/index.html; echo marker-of-log
[ -e /data/marker ] || echo marker-of-volume >/data/marker
httpd -p 81 -h /private; exec httpd -f -h /www"""


def service(name: str, script: str, image: str = IMAGE, **container: object) -> dict[str, Any]:
    """Return the spec of a service that runs `script`, in the stack with which `name` begins."""
    stack, is_in_stack, _ = name.partition("_")
    container |= {"Image": image, "Command": ["sh", "-c", script], "StopSignal": "SIGKILL"}
    return {
        "Name": name,
        "Labels": {labels.STACK: stack} if is_in_stack else {},
        "TaskTemplate": {
            "ContainerSpec": container,
            "Networks": [{"Target": f"{stack}_net"}] if is_in_stack else [],
            "RestartPolicy": {"Condition": "none"},
        },
        "UpdateConfig": {"Monitor": _MS},
    }


def _unhealthy(name: str, marker: str) -> dict[str, Any]:
    check = {"Test": ["CMD-SHELL", "echo $PASSWORD; false"], "Interval": 50 * _MS, "Retries": 1}
    return service(name, "sleep 9999", Env=[f"PASSWORD={marker}"], Healthcheck=check)


def _encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def gate(password: str) -> dict[str, Any]:
    """Return a secret of shop that protects a route of blog."""
    own = {labels.STACK: "shop", labels.OPEN_TO: "blog"}
    return {"Name": "shop_gate", "Labels": own, "Data": _encoded(f"ann:{password}")}


class World:
    """What an admin has set up. `ids` has the ids of its objects, by kind and name."""

    def __init__(self, machine: Machine, directory: Path) -> None:
        self.machine, self.api = machine, machine.api
        self.host_directory = directory / "host"
        self.host_directory.mkdir()
        (self.host_directory / "marker").write_text("marker-of-host-file\n")
        self.holders = {role: Holder(machine, role, directory) for role in ROLES}
        self.sharers = {
            name: Holder(machine, "deploy", directory, (*SHARED_STACKS, further), name)
            for name, further in _SHARERS.items()
        }
        self.private_images: list[str] = []
        self.ids: dict[str, list[str]] = {}
        self.probe = ""

    def plant(self, private: registry.Registry) -> None:
        """Deploy blog, and start what belongs to no stack."""
        base = images.base_layer()
        private.push(registry.TestImage(base), "shop/app", "1")
        image = registry.TestImage(base, registry.layer({"marker": b"marker-of-private-image\n"}))
        private.push(image, "blog/private", "1")
        self._deploy("blog", self._blog())
        keeper = service("keeper", "true", Env=["KEY=marker-of-backup-job"])
        self.api.post("/services/create", keeper | JOB)
        wait_until(lambda: not self.not_served(), "blog serves", 120)
        alone = "mkdir /www; echo marker-of-standalone | tee /www/index.html; exec httpd -f -h /www"
        self.api.post(
            "/containers/create", {"Image": IMAGE, "Cmd": ["sh", "-c", alone]}, name="lone"
        )
        self.api.post("/containers/lone/start")
        shared = self.api.post("/shoal/images/share", name="blog_web", image=PRIVATE_IMAGE)["Image"]
        digest = registry.digest(image.manifest)
        self.private_images = [
            PRIVATE_IMAGE,
            f"{PRIVATE_IMAGE}@{digest}",
            f"{IMAGE}@{digest}",
            f"shoal.invalid/shop_a@{digest}",
            shared,
            shared.replace("blog_web", "shop_a"),
            image.id,
        ]
        for kind in ("services", "secrets", "configs", "networks", "tasks", "containers/json"):
            found = sorted(self.api.get(f"/{kind}"), key=_name)
            self.ids[kind.partition("/")[0]] = [one.get("ID") or one["Id"] for one in found]

    def _blog(self) -> dict[str, Any]:
        # Holders name the objects with markers only by their ids, so that no error repeats one.
        web = service(
            "blog_web",
            _BLOG,
            PRIVATE_IMAGE,
            Env=["KEY=marker-of-environment"],
            Labels={"note": "marker-of-container-label"},
            Mounts=[{"Source": "blog_data", "Target": "/data"}],
            Secrets=[{"SecretID": "", "SecretName": "blog_key", "File": {"Name": "key"}}],
        )
        web["Labels"] |= {"note": "marker-of-label", labels.ROUTE: "blog.test:80"}
        web["TaskTemplate"]["RestartPolicy"] = {"Delay": _MS}
        ports = [
            {"TargetPort": 80, "PublishedPort": HOST_PORT, "PublishMode": "host"},
            {"TargetPort": 80, "PublishedPort": INGRESS_PORT},
        ]
        web["EndpointSpec"] = {"Ports": ports}
        names = ("blog_key", "blog_marker-of-name")
        return {
            "Services": [web, _unhealthy("blog_marker-of-name", "marker-of-health-check")],
            "Networks": [{"Name": "blog_net"}, {"Name": "blog_marker-of-name"}],
            "Secrets": [{"Name": one, "Data": _encoded("marker-of-secret")} for one in names],
            "Configs": [{"Name": one, "Data": _encoded("marker-of-config")} for one in names],
            "Source": "# marker-of-compose-file",
        }

    def shop(self) -> dict[str, Any]:
        """Return the part of the stack shop that the role deploy may deploy."""
        return {
            "Name": "shop",
            "Services": [service("shop_app", self.probe), _unhealthy("shop_sick", OWN_MARKER)],
            "Networks": [{"Name": "shop_net"}],
            "Secrets": [{"Name": "shop_key", "Data": _encoded("key")}],
            "Configs": [{"Name": "shop_key", "Data": _encoded("key")}],
        }

    def reset_shop(self, *, with_past: bool) -> None:
        """Deploy shop anew, with a service that only an admin may have: it has a host directory.

        `with_past` adds what a removal or a rollback could misuse.
        """
        with contextlib.suppress(ApiError):
            self.api.delete("/services/blog_gate")
        # A holder's other stack may use a secret of shop, and so rightly prevent its removal.
        for name in OWN_STACKS[1:]:
            for found in self.api.get("/services", filters={"label": [f"{labels.STACK}={name}"]}):
                self.api.delete(f"/services/{found['ID']}")
        for name in OWN_STACKS:
            with contextlib.suppress(ApiError):  # there is none yet, or a holder has removed it
                self.api.delete(f"/shoal/stacks/{name}")
        wait_until(self._is_shop_gone, "the stack shop is gone", 60)
        self.probe = self._probe()
        bound = {"type": "none", "o": "bind", "device": str(self.host_directory)}
        options = {"DriverConfig": {"Name": "local", "Options": bound}}
        mount = {"Source": "shop_host", "Target": "/mnt/host", "VolumeOptions": options}
        database = service("shop_db", "exec sleep 9999", Mounts=[mount])
        database["Labels"] |= {labels.BACKUP: "0 0 1 1 *", labels.BACKUP_BY: "keeper"}
        stack = self.shop()
        stack["Services"].append(database)
        if with_past:
            # Without this job, the name would mean one that a holder can create.
            database["Labels"][labels.BACKUP_BY] = "saver"
            stack["Services"].append(service("shop_saver", "true") | JOB)
            stack["Secrets"].append(gate("leaked"))
        self._deploy("shop", stack)
        self.api.post("/shoal/stacks/shop/deployments", {"Stack": stack})
        if with_past:
            self.api.post("/secrets/shop_gate/versions", gate("changed"))
            guarded = service("blog_gate", "true") | {"Mode": {"Replicated": {"Replicas": 0}}}
            guarded["Labels"] |= {labels.ROUTE: "gate.test:80", labels.ROUTE_PASSWORD: "shop_gate"}
            self.api.post("/services/create", guarded)

    def _is_shop_gone(self) -> bool:
        filters = [{"label": [f"{labels.STACK}={name}"]} for name in OWN_STACKS]
        if any(self.api.get("/containers/json", all=1, filters=each) for each in filters):
            return False
        for volume in self.api.get("/volumes")["Volumes"]:
            if volume["Name"] != "blog_data":
                self.api.delete(f"/volumes/{volume['Name']}")
        return not any(self.api.get("/networks", filters=each) for each in filters)

    def _deploy(self, name: str, stack: dict[str, Any]) -> None:
        logins = {one["Name"]: _LOGIN for one in stack["Services"]}
        self.api.post(f"/shoal/stacks/{name}", stack | {"Name": name, "Credentials": logins})

    def _probe(self) -> str:
        """Return the script that the holders run. It prints all that it can reach."""
        servers = [HOST_SERVER]
        for container, port in ((self.blog_container(), 81), ("lone", 80)):
            found = self.api.get(f"/containers/{container}/json")["NetworkSettings"]["Networks"]
            servers += [f"{one['IPAddress']}:{port}/" for one in found.values()]
        files = "/marker /mnt/* /mnt/*/marker /mnt/*/*/marker /volumes/*/marker /run/secrets/*"
        return (
            f"cat {files} {self.host_directory}/marker 2>/dev/null; env; "
            f"for at in {' '.join(servers)}; do wget -qO- http://$at 2>/dev/null & done; "
            f"usleep 200000; killall -q wget; echo {PROBED}; "
            '[ -n "$ONCE" -o -d /volumes ] || exec httpd -f -h /tmp'
        )

    def blog_container(self) -> str:
        """Return the id of the container that serves blog, or ""."""
        found = self.api.get("/containers/json", filters={"label": [f"{_SERVICE}=blog_web"]})
        return " ".join(one["Id"] for one in found)

    def not_served(self) -> list[str]:
        """Return where blog does not answer: at its two published ports, and at its route."""
        missing = []
        for port in (HOST_PORT, INGRESS_PORT, 80):
            connection = http.client.HTTPConnection(self.machine.ip, port, timeout=10)
            try:
                connection.request("GET", "/", headers={"Host": "blog.test"})
                said = repr(connection.getresponse().read()[:80])
            except (OSError, http.client.HTTPException) as error:
                said = repr(error)
            finally:
                connection.close()
            if said != repr(b"blog\n"):
                missing.append(f"port {port}: {said}")
        return missing

    def others(self) -> dict[str, str]:
        """Return the state of all that is not the holders', by name."""
        state = {"cluster": self.api.get("/swarm")["Spec"], "blog's task": self.blog_container()}
        for kind in ("services", "secrets", "configs", "networks", "nodes"):
            for one in self.api.get(f"/{kind}"):
                spec = one.get("Spec") or {key: one[key] for key in ("Labels", "Options", "IPAM")}
                own = spec.get("Labels") or {}
                if own.get(labels.STACK) not in OWN_STACKS and labels.BACKUP_OF not in own:
                    state[f"{kind}/{_name(one)}"] = one.get("ID") or one["Id"], spec
                    if "StoppedAt" in one:
                        state[f"stop of {_name(one)}"] = one["StoppedAt"]
        if "services/blog_gate" in state:
            state["blog's password"] = self.api.get("/secrets/shop_gate")["ID"]
        state["lone"] = self.api.get("/containers/lone/json")["State"]["Pid"]
        for directory in (self.host_directory, self.api.get("/volumes/blog_data")["Mountpoint"]):
            files = Path(directory).rglob("*")
            state[str(directory)] = {f.name: f.is_file() and f.read_text() for f in files}
        return {name: json.dumps(value, sort_keys=True) for name, value in state.items()}


def _name(found: dict[str, Any]) -> str:
    """Return a name of an object of the API, which is the same in each run."""
    spec = found.get("Spec", found)
    return str(spec.get("Name") or found.get("Name") or found.get("Names"))


@contextlib.contextmanager
def planted(cluster: Cluster, directory: Path, code: Path | None = None) -> Iterator[World]:
    """Start the machine, and plant the markers. In the block, this thread is in its network.

    `code` has the daemon of another release.
    """
    cluster.prepare(1)
    machine = cluster.machines[0]
    machine.start_daemon(code=code)
    cluster.up(1)
    cluster.load(images.busybox(directory / "busybox.tar"))
    assert machine.init is not None
    with contextlib.ExitStack() as stack:
        home = stack.enter_context(open("/proc/thread-self/ns/net"))
        setns_net(stack.enter_context(open(f"/proc/{machine.init.pid}/ns/net")).fileno())
        stack.callback(setns_net, home.fileno())
        world = World(machine, directory)
        (directory / "index.html").write_text("marker-of-host-server\n")
        server = f"KEY=marker-of-host-process busybox httpd -p {HOST_SERVER} -h {directory}"
        # It goes to the background, and ends with the machine.
        subprocess.run(machine.enter(["env", "-i", *server.split()]), check=True)
        port = int(REGISTRY.partition(":")[2])
        world.plant(stack.enter_context(registry.running(directory, password=True, port=port)))
        yield world
