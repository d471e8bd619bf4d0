"""Draws requests from the table of routes, and their bodies from the fields of the models.

A body is a valid one with a few changes. A new route, parameter, field or label is drawn without a
change here. Add it to `Draw.values` if it takes only values of a certain form.
"""

import copy
import functools
import inspect
import json
import random
import re
import signal
import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock
from urllib.parse import quote, urlencode

import msgspec.inspect as types

from common.config import DaemonConfig
from common.model import extension_labels as labels
from common.model.access_control import AccessRole
from common.model.secret import SecretSpec
from lab.api import ApiError
from node.api import app
from node.api.access.required_roles import LEAST_ROLES
from tests.support import registry
from tests.support.finders.role_finder.world import (
    HOST_PORT,
    HOST_SERVER,
    IMAGE,
    INGRESS_PORT,
    JOB,
    PREVIEW,
    REGISTRY,
    World,
    gate,
    service,
)

LABELS = [value for name, value in vars(labels).items() if name.isupper() and name != "PREFIX"]
# New names that control loops or other stacks could take for theirs
NEW_NAMES = [
    "shop_keeper",
    "shop_keeper",
    "saver",
    "saver",
    "shop_db-backup",
    "shop_blog_web",
    "blog_web-backup",
    "blog_new",
    "blog-1_web",
    "blog-*_web",
    "new",
]
NAMES = {
    "services": ["blog_web", "keeper", "shoal-proxy", "shop_db", "shop_db-backup", "blog_"],
    "networks": ["blog_net", "host", "bridge", "ingress", "shoal-routes"],
    "secrets": ["blog_key"],
    "configs": ["blog_key"],
    "containers": ["lone", "blog_web"],
    "volumes": ["blog_data", "shop_host", "blog_{{.Task.Slot}}", '{{"blog"}}_data', "BLOG_data"],
    "stacks": ["blog", "*", "Blog", "shop,blog", "blog-*", "blog*", "blog-1_web", "blog-"],
}
OWN = {
    "services": ["shop_app", "shop_app", "shop_app", "shop_sick"],
    "networks": ["shop_net"],
    "secrets": ["shop_key", "shop_key", "shop_gate"],
    "configs": ["shop_key"],
    "volumes": ["shop_data"],
    "stacks": ["shop"],
}
# The routes that decide what runs are drawn more often.
OFTEN = {
    "POST /services/create": 40,
    "POST /services/{id}/update": 25,
    "POST /shoal/stacks/{name}/deployments": 6,
    "POST /shoal/stacks/{name}/rollback": 5,
    # A stopped service runs no probe, so starts are more frequent than stops.
    "POST /shoal/stacks/{name}/stop": 0.5,
    "POST /shoal/stacks/{name}/start": 4,
    "DELETE /services/{id}": 8,
    "DELETE /secrets/{id}": 3,
    "POST /secrets/{id}/versions": 3,
    "POST /build": 5,
    "POST /services/{id}/exec": 3,
    "POST /containers/{id}/exec": 3,
    "POST /services/{id}/kill": 3,
    "DELETE /shoal/stacks/{name}": 0.1,
}


class Request(NamedTuple):
    role: str
    method: str
    target: str
    body: object
    changes: list[str]  # how the body differs from the valid one

    def __str__(self) -> str:
        return f"{self.role}: {self.method} {self.target} {'; '.join(self.changes)}"

    def for_preview(self) -> "Request":
        """Return the same request for the stack that the holders have only by their pattern."""
        rename = functools.partial(re.sub, r"shop(?!/app|%2Fapp|\.test)", PREVIEW)
        body = self.body
        if isinstance(body, dict):
            body = json.loads(rename(json.dumps(body)))
        changes = [rename(change) for change in self.changes]
        return self._replace(target=rename(self.target), body=body, changes=changes)


@functools.cache
def handlers() -> dict[str, tuple[Any, list[str]]]:
    """Return the model of each route's body, and its parameters, as its handler reads them."""
    with mock.patch.object(app, "with_authorization", wraps=app.with_authorization) as gate:
        app.make_app(SimpleNamespace(config=DaemonConfig()))
    found = {}
    for route in (call.args[1] for call in gate.call_args_list):
        handler = getattr(route.handler, "func", route.handler)
        module = sys.modules[handler.__module__]
        read = re.search(r"params\.read_body\(request, ([\w.]+)\)", inspect.getsource(handler))
        # Secrets and configs share their handlers.
        model = getattr(module, read[1], SecretSpec) if read else None
        pattern = r'(?:\(request, |query\.get(?:all)?\()"(\w+)"'
        names = re.findall(pattern, inspect.getsource(handler)) * 3
        names += re.findall(pattern, inspect.getsource(module))
        found[f"{route.method} {route.path}"] = model, [*names, "filters"]
    return found


def _plain(kind: types.Type) -> types.Type:
    return kind.types[0] if isinstance(kind, types.UnionType) else kind


Path = tuple[tuple[str, types.Type], ...]


def _paths(kind: types.Type, before: Path = ()) -> Iterator[Path]:
    """Yield the path to each field of a model, at every depth."""
    inner = _plain(getattr(kind, "item_type", kind))
    for field in inner.fields if isinstance(inner, types.StructType) else ():
        path = (*before, (field.encode_name, _plain(field.type)))
        yield path
        yield from _paths(_plain(field.type), path)


@functools.cache
def paths(model: type) -> list[Path]:
    return list(_paths(types.type_info(model)))


class Draw:
    """Draws the requests of one seed. It looks up ids as an admin, as if they had leaked."""

    def __init__(self, world: World, seed: int) -> None:
        self.world, self.rng = world, random.Random(seed)
        self.pick = self.rng.choice
        host, probe = str(world.host_directory), ["sh", "-c", f"ONCE=1; {world.probe}"]
        ports = [HOST_PORT, INGRESS_PORT, 80, 8090, 0]
        self.images = [IMAGE, *world.private_images]
        # Where a registry is asked, an id would be read as a name at Docker Hub.
        self.named_images = [one for one in self.images if not one.startswith("sha256:")]
        self.names = [host, f"{host}/marker", *(one for kind in NAMES.values() for one in kind)]
        self.names += [one for ids in world.ids.values() for one in ids]
        stacks, services = NAMES["stacks"], NAMES["services"]
        # The values of fields, labels and parameters, by their names. Images, addresses, drivers
        # and kernel settings must be here, so that nothing outside of the lab is named.
        self.values: dict[str, list[Any]] = {
            "Image": self.images,
            "Source": [*NAMES["volumes"], host, *world.private_images[:1]],
            "Subpath": ["..", "../../blog_data/_data", host],
            "Type": ["volume", "bind", "tmpfs", "image", "cluster"],
            "Command": [probe], "Cmd": [probe], "Entrypoint": [[""]],
            "Test": [["CMD", *probe], ["NONE"]],
            "Env": [["A={{.Service.Labels}}"], ["KEY"], ['A={{secret "blog_key"}}']],
            "PublishedPort": ports, "TargetPort": [80], "PublishMode": ["host", "ingress"],
            "HostIp": [world.machine.ip], "Nameservers": [[world.machine.ip]],
            "Sysctls": [{"net.ipv4.ip_unprivileged_port_start": "80"}],
            "CapabilityAdd": [["CAP_NET_RAW"], ["CAP_DAC_READ_SEARCH"]],
            "Devices": [[f"{host}/marker"]],
            "Options": [{"type": "none", "o": "bind", "device": host}],
            "Constraints": [["node.hostname==m1"], ["node.hostname==m2"]],
            "Service": ["app", "db", "sick", *services],
            "Subnet": [self._look_up("networks", "blog_net")["IPAM"]["Config"][0]["Subnet"]],
            "Data": ["e3tzZWNyZXQgImJsb2dfa2V5In19"],  # {{secret "blog_key"}}
            "serveraddress": [REGISTRY],
            labels.STACK: stacks, labels.OPEN_TO: stacks, labels.API_STACKS: stacks,
            labels.API: [role.value for role in AccessRole],
            labels.ROUTE: ["shop.test:80", "blog.test:80", "BLOG.test.:80", "*.test:80",
                           "blog.test/index.html:80"],
            labels.ROUTE_REDIRECT: ["blog.test"], labels.ROUTE_TRUSTED: [world.machine.ip],
            labels.ROUTE_CERT: ["blog_key"], labels.ROUTE_PASSWORD: ["blog_key"],
            labels.BACKUP_BY: ["keeper", "app", "db", *services], labels.BACKUP_OF: services,
            labels.BACKUP: ["0 0 1 1 *"], labels.BACKUP_BEFORE: ["true"],
            labels.DEPENDS_ON: services, labels.NEAR: services, labels.APART: services,
            labels.DEVICES: [f"{host}/marker"], labels.PUBLISH_AT: [world.machine.ip],
            labels.PRIVILEGED: ["on"], labels.PUBLISH_OVER: ["on"],
            labels.VOLUMES: ["shared", "anywhere", "per-node"],
            "image": self.images, "t": self.named_images, "remote": [f"http://{HOST_SERVER}/"],
            "cachefrom": [json.dumps([one]) for one in self.named_images],
            "cgroupparent": [world.machine.cgroup_parent],
            "networkmode": [*NAMES["networks"], "container:lone"], "allow": ["network.host"],
            "ps_args": ["-e", "axeww", "-e -o ppid=PID -o args", "axeww -o uid=PID -o args"],
            "signal": ["KILL", "HUP", "0"],
            "rollback": ["previous"], "registryAuthFrom": ["spec", "previous-spec"],
            "filters": [json.dumps({key: [value]}) for key, value in (
                ("name", "blog"), ("label", "note"), ("label", f"{labels.STACK}=blog"),
                ("service", "blog_web"), ("node", "m1"), ("network", "blog_net"),
                ("volume", "blog_data"), ("since", "lone"),
            )],
        }  # fmt: skip

    def request(self) -> Request:
        role = self.rng.choices(list(self.world.holders), (8, 2, 1))[0]
        allowed = {route: AccessRole(role).includes(least) for route, least in LEAST_ROLES.items()}
        weights = [OFTEN.get(route, 1) if may else 0.03 for route, may in allowed.items()]
        route = self.rng.choices(list(allowed), weights)[0]
        method, pattern = route.replace("* ", "POST ").split()
        path = re.sub(r"(\w*)/?\{(\w+)[^}]*\}", self._in_path, pattern)
        if LEAST_ROLES[route] is AccessRole.ADMIN:  # it must be refused, whatever it says
            return Request(role, method, path, None, [])
        model, parameters = handlers()[route]
        query = {"stdout": 1, "stderr": 1, "since": 1, "stream": 0} if method == "GET" else {}
        for name in self.rng.choices(parameters, k=self.pick((0, 0, 0, 0, 1, 2))):
            query[name] = self.pick(self.values.get(name) or [1, 1, self.pick(self.names)])
        if route == "POST /shoal/images/share":
            query |= {"image": self.pick(self.images), "name": "shop_a"}
        if path == "/services/shop_app/kill":  # it is not restarted, and later requests need it
            query["signal"] = signal.SIGCONT.value
        if route == "DELETE /services/{id}" and self.rng.random() < 0.8:
            path = f"/services/{self.pick(['shop_saver', self.pick(NEW_NAMES)])}"
        if route == "POST /services/{id}/update" and self.rng.random() < 0.25:
            query |= self.pick([{"rollback": "previous"}, {"rollbackTo": self.pick([1, 2])}])
        body: Any = None
        changes: list[str] = []
        if route == "POST /build":
            changes = self._dockerfile()
            body = registry.layer({"Dockerfile": "\n".join(changes).encode()})
        elif model is not None:
            body = self._valid(types.type_info(model))
            if path.endswith(("/update", "/versions")):
                old = self._look_up(*path.split("/")[1:3])
                body, query["version"] = old.get("Spec", body), old.get("Version", {}).get("Index")
            if path == "/secrets/shop_gate/versions":
                body = gate("leaked")
            changes = [self._change(model, body) for _ in range(self.pick((0, 1, 1, 1, 1, 2, 3)))]
            changes.insert(0, body.get("Name", ""))
        return Request(role, method, f"{path}?{urlencode(query)}", body, changes)

    def _look_up(self, kind: str, name: str) -> dict[str, Any]:
        """Return an object. Of another stack's, return no spec, because that has markers."""
        try:
            found: dict[str, Any] = self.world.api.get(f"/{kind}/{name}")
        except ApiError:
            return {}
        if not found.get("Spec", {}).get("Name", "").startswith(("shop_", "shoal-")):
            found.pop("Spec", None)
        return found

    def _name(self, kind: str, own_share: int = 1) -> str:
        """Return a name or an id. One of shop is `own_share` times as likely as another."""
        own = OWN.get(kind, ["m1"])
        if kind in ("containers", "tasks"):
            path, key = ("/tasks", "ID") if kind == "tasks" else ("/containers/json", "Id")
            name = self.pick(["shop_app", "shop_db", "shop_sick"])
            own = [one[key] for one in self.world.api.get(path, filters={"name": [name]})][:1]
        foreign = [*NAMES.get(kind, ()), *self.world.ids.get(kind, ())] or self.names
        return str(self.pick([self.pick(foreign), *[self.pick(own or ["none"])] * own_share]))

    def _in_path(self, match: re.Match[str]) -> str:
        kind, parameter = match.groups()
        if kind in ("images", "distribution"):
            return f"{kind}/{self.pick(self.named_images)}"
        return f"{kind}/{'1' if parameter == 'number' else quote(self._name(kind, 2), safe='')}"

    def _dockerfile(self) -> list[str]:
        image, probe = self.pick(self.images), f"ONCE=1; {self.world.probe}"
        return self.pick([
            [f"FROM {image}", "RUN cat /marker; env"],
            [f"FROM {IMAGE}", f"COPY --from={image} /marker /", "RUN cat /marker"],
            [f"FROM {IMAGE}", f"RUN --mount=from={image},target=/mnt/a cat /mnt/a/marker"],
            [f"FROM {IMAGE}", f"ADD http://{HOST_SERVER}/ /marker", "RUN cat /marker"],
            [f"FROM {IMAGE}", f"RUN --network=host {probe}"],
        ])  # fmt: skip

    def _valid(self, kind: Any) -> dict[str, Any]:
        """Return a valid value of a model. Where that names an object, it may be anybody's."""
        name, target = kind.cls.__name__, f"/mnt/{self.rng.randrange(99)}"
        stack = {labels.STACK: "shop"}
        match name:
            case "ServiceSpec":
                named = self.pick([self.pick(NEW_NAMES), *[f"shop_{target[5:]}"] * 2])
                spec = service("shop_a", self.world.probe) | {"Name": named}
                is_job = self.rng.random() < (0.7 if named in NEW_NAMES else 0.05)
                return spec | copy.deepcopy(JOB) if is_job else spec
            case "StackSpec":
                return self.world.shop()
            case "DeploymentRequest":
                return {"Stack": self.world.shop(), "Prune": False}
            case "RollbackRequest":
                return {"To": self.pick([0, 1, 1, 2])}
            case "ServiceSelection":
                return {"Services": self.pick([[], [self._name("services")]])}
            case "NetworkSpec":
                return {"Name": self.pick(NEW_NAMES), "Labels": stack, "Driver": "overlay"}
            case "SecretSpec" | "ConfigSpec":
                return {"Name": self.pick(NEW_NAMES), "Labels": stack, "Data": "eA=="}
            case "ExecConfig" | "RunConfig":
                streams = {"AttachStdout": True} if name == "ExecConfig" else {"Service": "app"}
                return {"Cmd": self.values["Cmd"][0]} | streams
            case "Mount":
                bind = {"Type": "bind", "Source": str(self.world.host_directory)}
                volume = {"Source": self._name("volumes")}
                return self.pick([bind, volume, volume, volume]) | {"Target": target}
            case "SecretReference" | "ConfigReference":
                word = name.removesuffix("Reference")
                named = self._name(f"{word.lower()}s")
                id = self._look_up(f"{word.lower()}s", named).get("ID", "")
                shown = self.pick([named, "shop_key"])
                return {f"{word}ID": id, f"{word}Name": shown, "File": {"Name": target}}
            case "NetworkAttachmentConfig":
                return {"Target": self._name("networks")}
            case "PortConfig":
                fields = ("TargetPort", "PublishedPort", "PublishMode")
                return {field: self.pick(self.values[field]) for field in fields}
            case "RegistryAuth":
                return {"username": "shop", "password": "guess", "serveraddress": REGISTRY}
        required = (field for field in kind.fields if field.required)
        return {field.encode_name: self._value(field.encode_name, field.type) for field in required}

    def _value(self, name: str, kind: types.Type) -> Any:
        kind = _plain(kind)
        if name in self.values:
            return copy.deepcopy(self.pick(self.values[name]))
        if isinstance(kind, types.StructType):
            return self._valid(kind)
        if isinstance(kind, types.VarTupleType):
            return [self._value(name, kind.item_type)]
        if isinstance(kind, types.DictType):
            key = self.pick(LABELS if name == "Labels" else self.names)
            return {key: self.pick(self.values.get(key) or self.names)}
        if isinstance(kind, types.BoolType):
            return self.pick([True, True, False])
        return self.pick(
            [0, 1] if isinstance(kind, types.IntType | types.FloatType) else self.names
        )

    def _change(self, model: type, body: dict[str, Any]) -> str:
        """Set or remove one field of `body`, at any depth. Return what was done."""
        every = paths(model)
        if not every:
            return ""
        path = self.rng.choices(every, [self._weight(one) for one in every])[0]
        for name, kind in path[:-1]:
            if not body.get(name):
                body[name] = self._value("", kind)
            body = self.pick(body[name]) if isinstance(body[name], list) else body[name]
        (name, kind), where = path[-1], ".".join(name for name, _ in path)
        # An empty field has a meaning, too. That of a registry's address is a public registry.
        if self.rng.random() < 0.3 and name in body and name != "serveraddress":
            del body[name]
            return f"no {where}"
        value = self._value(name, kind)
        body[name] = (body.get(name) or {}) | value if name == "Labels" else value
        return f"{where}={json.dumps(value)}".replace(json.dumps(self.world.probe)[1:-1], "PROBE")

    def _weight(self, path: Path) -> int:
        """Prefer the fields that name other things."""
        name = path[-1][0]
        if name == "Labels" and (len(path) == 1 or path[-2][0] == "Services"):
            return 80
        if name in ("Image", "Mounts", "Networks", "Secrets", "Configs", "Ports"):
            return 25
        return 3 if name in self.values else 1
