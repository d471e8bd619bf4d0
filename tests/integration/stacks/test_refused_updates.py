"""Checks that an update which a node would refuse leaves the old task running, and no other."""

import base64
import struct

import pytest

from common import legacy_messages
from lab import images
from lab.api import ApiError, wait_until
from lab.images import File

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]
SETTINGS = {"service_rights": ["devices"]}
SERVE = b"#!/bin/sh\ntrap exit TERM\nsleep 9999 &\nwait\n"
# The headers of a 64-bit program that needs the dynamic linker /lib/ld.so.
LINKED = struct.pack("<6s26xQ14xHH6xI4xQ16xQ16x", b"\x7fELF\2\1", 64, 56, 1, 3, 120, 11)
FILES = {
    "app/serve": File(SERVE, 0o755),
    "app/private": File(SERVE, 0o700),
    "app/text": File(SERVE),
    "app/windows": File(SERVE.replace(b"\n", b"\r\n"), 0o755),
    "app/bare": File(b"sleep 9999\n", 0o755),
    "app/linked": File(LINKED + b"/lib/ld.so\0", 0o755),
    "bin/shortcut": File(link="/app/serve"),
}


def mount(kind, source, target, **more):
    return {"Mounts": [{"Type": kind, "Source": source, "Target": target, **more}]}


def volume(name, **options):
    config = {"NoCopy": True, "DriverConfig": {"Name": "local", "Options": options}}
    return mount("volume", name, "/data", VolumeOptions=config)


def config(machine, name, data, **more):
    spec = {"Name": name, "Data": base64.b64encode(data).decode(), **more}
    id = machine.api.post("/configs/create", spec)["ID"]
    file = {"Name": f"/{name}", "UID": "0", "GID": "0", "Mode": 0o555}
    return {"Configs": [{"ConfigID": id, "ConfigName": name, "File": file}]}


def port(number, **more):
    one = {"TargetPort": 80, "PublishedPort": number, "PublishMode": "host", **more}
    return {"service": {"EndpointSpec": {"Ports": [one]}}}


def refused(machine):
    """Return changes to the container spec, each with a part of its error."""
    secret = config(machine, "t", b'{{secret "key"}}', Templating={"Name": "golang"})
    link = {"com.docker.network.endpoint.sysctls": "net.ipv4.conf.IFNAME.nothing=1"}
    return [
        ({"User": "ghost"}, "unable to find user ghost"),
        ({"Groups": ["ghosts"]}, "unable to find group ghosts"),
        ({"Command": ["nothing"]}, "executable file not found"),
        ({"Command": ["/app/text"]}, "permission denied"),
        ({"Command": ["/app/private"], "User": "nobody"}, "permission denied"),
        ({"Command": ["/app/windows"]}, "'/bin/sh\\r' is missing"),
        ({"Command": ["/app/bare"]}, "exec format error"),
        ({"Command": ["/app/linked"]}, "'/lib/ld.so' is missing"),
        (mount("tmpfs", "", "/app"), "/app/serve: no such file"),
        ({"Dir": "/app/text"}, "working directory /app/text"),
        ({"Env": ["A=\0"]}, "null byte"),
        ({"Env": ["A=" + "a" * 140_000]}, "is longer than"),
        ({"Hostname": '{{index .Node.Labels "rack"}}.x'}, "is not a host name"),
        (mount("volume", '{{index .Service.Labels "a"}}/', "/data"), "volume name"),
        (secret, "has no secret key"),
        (mount("bind", "/nowhere", "/data"), "bind source path does not exist"),
        (mount("bind", "/etc", "/app/text"), "cannot mount a directory onto a file"),
        (mount("volume", "v", "/data", VolumeOptions={"Subpath": "a"}), "subpath 'a'"),
        (volume("w", type="tmpfs", device="tmpfs", o="colour=red"), "failed to mount"),
        (volume("x", type="none", device="/nowhere", o="bind"), "failed to mount"),
        ({"Sysctls": {"vm.swappiness": "1"}}, "would change the whole machine"),
        ({"Sysctls": {"net.core.nothing": "1"}}, "net.core.nothing"),
        ({"Sysctls": {"kernel.shmmax": "much"}}, "kernel.shmmax=much"),
        ({"task": {"Networks": [{"Target": "net", "DriverOpts": link}]}}, "nothing=1"),
        ({"Ulimits": [{"Name": "nofile", "Soft": 1, "Hard": 1 << 40}]}, "RLIMIT_NOFILE"),
        ({"CapabilityAdd": ["CAP_NOTHING"]}, "NOTHING"),
        ({"DNSConfig": {"Nameservers": ["dns.test"]}}, "not an IP address"),
        ({"StopSignal": "SIGNOTHING"}, "NOTHING"),
        ({"service": {"Labels": {"shoal.devices": "/dev/nothing"}}}, "/dev/nothing"),
        ({"task": {"Resources": {"Limits": {"Pids": 1 << 40}}}}, "pids"),
        ({"task": {"LogDriver": {"Name": "json-file", "Options": {"max-size": "x"}}}}, "max-size"),
        (port(2377), "address already in use"),
    ]


def accepted(machine):
    """Return changes that work, although the image alone or an empty namespace says otherwise."""
    low_ports = {"net.ipv4.ip_local_port_range": "500 60000", "kernel.shmmax": "1000000"}
    users = config(machine, "etc-passwd", b"guest:x:7:7::/:/bin/sh\n")
    users["Configs"][0]["File"]["Name"] = "/etc/passwd"
    return [
        {"Command": ["shortcut"], "User": "77:77", "Dir": "/new/folder", "Sysctls": low_ports},
        {"Command": ["/script"], **config(machine, "script", SERVE), **port(8080)},
        {"Command": ["./serve"], "Dir": "/app", **mount("volume", "app", "/app"), **port(8080)},
        {"Command": ["/else/serve"], **mount("volume", "app", "/else")},
        {"Command": ["/dev/shm/x/serve"], **mount("volume", "app", "/dev/shm/x")},
        {"User": "guest", **users},
    ]


def spec(change):
    container = {"Image": "app", "Command": ["/app/serve"], **change}
    task = {"RestartPolicy": {"Condition": "none"}, **container.pop("task", {})}
    more = container.pop("service", {})
    return {"Name": "app", "TaskTemplate": {"ContainerSpec": container, **task}, **more}


def tasks(machine):
    return {task["ID"]: task for task in machine.api.get("/tasks")}


def running(machine):
    found = tasks(machine).items()
    return [id for id, t in found if t["DesiredState"] == t["Status"]["State"] == "running"]


def update(machine, change):
    """Update the service. Return the error of the manager or the new task; "" if that runs."""
    known, version = tasks(machine), machine.api.get("/services/app")["Version"]["Index"]
    try:
        machine.api.post("/services/app/update", spec(change), version=version)
    except ApiError as error:
        return str(error)
    ends = []

    def settled():
        new = [task["Status"] for id, task in tasks(machine).items() if id not in known]
        ends.extend(s for s in new if s["State"] in ("running", "rejected", "failed"))
        return bool(ends)

    wait_until(settled, f"the task with {str(change)[:200]} runs or ends", 60)
    if error := ends[0].get("Err", ""):
        assert legacy_messages.task_reason("", error) in (ends[0]["ReasonCode"], "other"), error
        status = lambda: machine.api.get("/services/app")["UpdateStatus"]["State"]  # noqa: E731
        wait_until(lambda: status() == "paused", "the update is paused", 60)
    return error


def prune_during_an_update(machine):
    """Prune everything while the new task waits for an old one that ignores its stop signal."""
    assert update(machine, {"StopSignal": "SIGWINCH", "StopGracePeriod": 300 * 10**9}) == ""
    [old], version = running(machine), machine.api.get("/services/app")["Version"]["Index"]
    change = {**volume("new"), "task": {"Networks": [{"Target": "net"}]}}
    machine.api.post("/services/app/update", spec(change), version=version)
    wait_until(lambda: tasks(machine)[old]["DesiredState"] == "shutdown", "it has to stop", 60)
    assert machine.api.post("/containers/prune")["ContainersDeleted"]
    assert not machine.api.post("/images/prune", filters={"dangling": ["false"]})["ImagesDeleted"]
    assert not machine.api.post("/networks/prune")["NetworksDeleted"]
    machine.api.post("/volumes/create", {"Name": "unused"})
    gone = machine.api.post("/volumes/prune", filters={"all": ["true"]})["VolumesDeleted"]
    assert ("unused" in gone, "w" in gone, "new" in gone) == (True, False, False)
    container = tasks(machine)[old]["Status"]["ContainerStatus"]["ContainerID"]
    machine.api.post(f"/containers/{container}/kill")
    wait_until(lambda: bool(running(machine)), "the new task runs", 60)


def test_the_old_task_is_stopped_only_for_a_task_that_can_start(cluster):
    cluster.up(1)
    [machine] = cluster.machines
    layers = [images.base_layer(), images.layer(FILES)]
    cluster.load(images.archive(cluster.directory / "app.tar", "app:latest", layers, {}))
    machine.api.post("/networks/create", {"Name": "net", "Driver": "overlay"})
    machine.api.post("/services/create", spec({}))
    wait_until(lambda: bool(running(machine)), "the service runs", 60)
    wrong = []
    for change, reason in refused(machine):
        old, error = running(machine), update(machine, change)
        if reason not in error or running(machine) != old:
            wrong.append((reason, error, running(machine) == old))
    assert wrong == []
    (live := cluster.directory / "live").mkdir()
    inner = mount("bind", str(live), "/live")["Mounts"] + mount("tmpfs", "", "/live/t")["Mounts"]
    assert "not found" in update(machine, {"Mounts": inner, "Command": ["nothing"]})
    assert not list(live.iterdir())
    for change in accepted(machine):
        assert update(machine, change) == "", change
    assert "cannot try" not in machine.log_tail(10_000)
    prune_during_an_update(machine)
    machine.api.delete("/services/app")
    wait_until(lambda: not machine.api.get("/containers/json", all="1"), "its tasks are gone", 60)
