"""The operations whose calls fail: what each needs, its request, and how to see that it is done."""

import hashlib
import json
import re
from collections.abc import Callable
from typing import Any, NamedTuple

from lab.api import Api, ApiError, wait_until
from lab.namespaces import LabError
from tests.support.registry import layer

BOX = "box:1"
REGISTRY = "127.0.0.1:5000"  # on the loopback of the lab machine
PULLED = f"{REGISTRY}/pulled:1"
DATA = "".join(hashlib.sha256(bytes([n])).hexdigest() + "\n" for n in range(200))
LOGGED = "the container's output is in its log"
_SERVE = "trap exit TERM; echo kept >/kept; seq 300; sleep 9999 & wait"
_LINES = "".join(f"{n}\n" for n in range(1, 301))
_DOCKERFILE = f"FROM {BOX}\nCOPY data /data\nRUN cp /data /copy && rm /data\n"
_NETWORK = {"Name": "n", "IPAM": {"Config": [{"Subnet": "10.77.0.0/24"}]}}


class Request(NamedTuple):
    method: str
    path: str
    body: Any = None
    output: str = ""  # what a successful answer contains


class Operation(NamedTuple):
    prepare: Callable[[Api], Request]
    is_done: Callable[[Api], bool] = lambda _: True


def _body(script: str = _SERVE, **host: Any) -> dict[str, Any]:
    """A second try needs the same address and port, so it fails if one of them has leaked."""
    ports = {"80/tcp": [{"HostPort": "8080"}]}
    address = {"IPAMConfig": {"IPv4Address": "10.66.0.9"}}
    return {
        "Image": BOX,
        "Cmd": ["sh", "-c", script],
        "Tty": host.pop("Tty", False),
        "Volumes": {"/anonymous": {}},
        "HostConfig": {"NetworkMode": "old", "PortBindings": ports, "Binds": ["v:/etc/v"]} | host,
        "NetworkingConfig": {"EndpointsConfig": {"old": address}},
    }


def _created(api: Api, **host: Any) -> None:
    api.post("/containers/create", _body(**host), name="tried")


def _running(api: Api) -> None:
    _created(api)
    api.post("/containers/tried/start")
    wait_until(lambda: _has_logged(api), "the container is ready", 60, 0.01)


def _has_logged(api: Api) -> bool:
    """Whether the log has all lines of each start, in order and once."""
    text = re.sub("[^0-9\n]", "", api.get("/containers/tried/logs", stdout=True) or "")
    return bool(text) and not text.replace(_LINES, "")


def _found(api: Api, path: str) -> Any:
    try:
        return api.get(path)
    except ApiError as error:
        if error.status != 404:
            raise
        return None


def _state(api: Api) -> str:
    return str((_found(api, "/containers/tried/json") or {"State": {}})["State"].get("Status"))


def _works(api: Api) -> bool:
    """Whether the container runs, with its output, volume and network."""
    script = "cat /kept; grep -c /etc/v /proc/mounts; ping -c 1 old >/dev/null && echo reached"
    if _state(api) != "running":
        return False
    try:
        wait_until(lambda: _has_logged(api), LOGGED, 10, 0.01)
    finally:  # this error comes first, because some faults may lose output
        if (said := execute(api, "tried", script)).split() != ["kept", "1", "reached"]:
            raise LabError(f"`{script}` says {said!r}")
    return True


def _starts(api: Api) -> bool:
    api.post("/containers/tried/start")
    return _works(api)


def execute(api: Api, container: str, script: str) -> str:
    body = {"Cmd": ["sh", "-c", script], "AttachStdout": True, "Tty": True}
    made = api.post(f"/containers/{container}/exec", body)
    return str(api.post(f"/exec/{made['Id']}/start", {"Tty": True}) or "").replace("\r", "")


def _holds(image: str, path: str, text: str) -> Callable[[Api], bool]:
    def holds(api: Api) -> bool:
        if not _found(api, f"/images/{image}/json"):
            return False
        api.get(f"/images/{image}/get")  # reads all blobs
        made = api.post("/containers/create", {"Image": image, "Cmd": ["none"]})
        return text in api.get(f"/containers/{made['Id']}/archive?path={path}")

    return holds


def _after(step: Callable[[Api], object], *request: Any) -> Callable[[Api], Request]:
    def prepare(api: Api) -> Request:
        step(api)
        return Request(*request)

    return prepare


def _at_once(*request: Any) -> Callable[[Api], Request]:
    return lambda _: Request(*request)


def _start(**host: Any) -> Operation:
    return Operation(
        _after(lambda api: _created(api, **host), "POST", "/containers/tried/start"), _works
    )


def _exec(api: Api) -> Request:
    made = api.post("/containers/old/exec", {"Cmd": ["seq", "300"], "AttachStdout": True})
    return Request("POST", f"/exec/{made['Id']}/start", {}, _LINES)


def _pull(api: Api) -> None:
    api.post("/images/create", fromImage=PULLED)


def _push(api: Api) -> Request:
    """Each case has a new repository, so that the registry lacks the blobs."""
    name = f"{REGISTRY}/pushed-{api.post('/volumes/create', {})['Name'][:12]}"
    data = layer({"data": DATA.encode()})
    api.request("POST", "/images/create", data, query={"fromSrc": "-", "repo": name, "tag": "1"})
    return Request("POST", f"/images/{name}/push?tag=1", None, "digest: sha256:")


def _is_pushed(api: Api) -> bool:
    images = api.get("/images/json")
    name = next(tag for one in images for tag in one["RepoTags"] or () if "pushed" in tag)
    api.delete(f"/images/{name}")
    api.post("/images/create", fromImage=name)
    return _holds(name, "/data", DATA)(api)


def _connectable(api: Api) -> None:
    _running(api)
    api.post("/networks/create", _NETWORK)


def _connected(api: Api) -> None:
    _connectable(api)
    api.post("/networks/n/connect", _CONNECT)


def _is_connected(wanted: bool) -> Callable[[Api], bool]:
    def agrees(api: Api) -> bool:
        listed = "n" in api.get("/containers/tried/json")["NetworkSettings"]["Networks"]
        return listed == wanted == ("10.77.0.9" in execute(api, "tried", "ip address")) and _works(
            api
        )

    return agrees


_CONNECT = {"Container": "tried", "EndpointConfig": {"IPAMConfig": {"IPv4Address": "10.77.0.9"}}}
_CONTEXT = layer({"Dockerfile": _DOCKERFILE.encode(), "data": DATA.encode()})
_VOLUME = {"Name": "v", "Labels": {"a": "b"}}

OPERATIONS = {
    "create": Operation(
        _at_once("POST", "/containers/create?name=tried", _body()),
        lambda api: _state(api) == "created" and _starts(api),
    ),
    "start": _start(),
    "start-runc": _start(Runtime="runc", Tty=True),
    "stop": Operation(
        _after(_running, "POST", "/containers/tried/stop"),
        lambda api: _state(api) == "exited" and _starts(api),
    ),
    "remove": Operation(
        _after(_running, "DELETE", "/containers/tried?force=1&v=1"),
        lambda api: _state(api) == "None",
    ),
    "exec": Operation(_exec),
    "logs": Operation(_after(_running, "GET", "/containers/tried/logs?stdout=1", None, _LINES)),
    "commit": Operation(
        _after(_running, "POST", "/commit?container=tried&repo=made"),
        lambda api: _holds("made", "/kept", "kept\n")(api) and _works(api),
    ),
    "pull": Operation(
        _at_once("POST", f"/images/create?fromImage={PULLED}"), _holds(PULLED, "/data", DATA)
    ),
    "push": Operation(_push, _is_pushed),
    "build": Operation(_at_once("POST", "/build?t=made", _CONTEXT), _holds("made", "/copy", DATA)),
    "image-remove": Operation(
        _after(_pull, "DELETE", f"/images/{PULLED}"),
        lambda api: not _found(api, f"/images/{PULLED}/json"),
    ),
    "volume-create": Operation(
        _at_once("POST", "/volumes/create", _VOLUME),
        lambda api: (_found(api, "/volumes/v") or {}).get("Labels") == _VOLUME["Labels"],
    ),
    "volume-remove": Operation(
        _after(lambda api: api.post("/volumes/create", _VOLUME), "DELETE", "/volumes/v"),
        lambda api: not _found(api, "/volumes/v"),
    ),
    "network-create": Operation(
        _at_once("POST", "/networks/create", _NETWORK),
        lambda api: "10.77.0.0/24" in json.dumps(_found(api, "/networks/n")),
    ),
    "network-remove": Operation(
        _after(lambda api: api.post("/networks/create", _NETWORK), "DELETE", "/networks/n"),
        lambda api: not _found(api, "/networks/n"),
    ),
    "connect": Operation(
        _after(_connectable, "POST", "/networks/n/connect", _CONNECT), _is_connected(True)
    ),
    "disconnect": Operation(
        _after(_connected, "POST", "/networks/n/disconnect", {"Container": "tried"}),
        _is_connected(False),
    ),
}
