"""Runs short-lived services that find out what no API tells.

Their image has no programs, only links to those of the machine, which they mount. So it
fits each architecture, and comes from no registry.
"""

import contextlib
import io
import json
import tarfile
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.migrate import specs
from cli.migrate.state import HELPER, Json, spec_labels

IMAGE = "localhost/shoal-migrate"  # a node that lacks it does not ask a public registry
NAME = "shoal-migrate-helper"
POLL_S = 0.2
_PROGRAMS = ("bin", "sbin", "lib", "lib64", "usr")
_MISSING = "/shoal-migrate-starts-nothing"
_ENDED = ("complete", "failed", "rejected")
_DIFFERS = 3
# In the image of a node, DOCKER and SHOAL are the directories of its volumes. Volumes that have the
# same options in both are in MOUNTED.
SAME = f"""\
case " $MOUNTED " in *" $1 "*) [ -d "$SHOAL/$1" ] && exit 0;; esac
cd "$SHOAL/$1" || exit {_DIFFERS}
if [ -L _unlinked ]; then rmdir _data; [ -e _data ] || mv _unlinked _data; fi
[ _data -ef "$DOCKER/$1/_data" ] || exit {_DIFFERS}
"""
# Keeps the link for SAME, so that the next move needs no `migrate node`.
UNLINK = """\
cd "$SHOAL/$1" || exit 0
if [ -L _data ]; then rm -f _unlinked && mv _data _unlinked && mkdir _data; fi
"""
# The arguments are ids of containers. Only their own node knows their volumes.
NO_ANONYMOUS = f"""\
for id; do
    config=$(cat "$DOCKER/../containers/$id/config.v2.json") || exit 1
    for name in $(printf %s "$config" | grep -oE '"Name":"[0-9a-f]{{64}}"' | cut -d'"' -f4); do
        [ -z "$(find "$DOCKER/$name/_data/" -type f | head -n 1)" ] || exit {_DIFFERS}
    done
done
"""


def create_helper_image(client: Client, variables: Mapping[str, str]) -> str:
    """Create the image of the helpers, with these environment variables. Return its id."""
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as tar:
        for name in _PROGRAMS:
            link = tarfile.TarInfo(name)
            link.type, link.linkname = tarfile.SYMTYPE, f"host/{name}"
            tar.addfile(link)
    changes = [f'ENV {name}="{value}"' for name, value in variables.items()]
    query: dict[str, object] = {"fromSrc": "-", "repo": IMAGE, "changes": changes}
    upload_tar(client, "/images/create", data.getvalue(), query)
    return str(client.get(f"/images/{IMAGE}/json")["Id"])


def upload_tar(
    client: Client, path: str, body: bytes | Iterator[bytes], query: dict[str, object]
) -> None:
    """Send an archive, and wait for the result. Raises CliError."""
    kind = "application/x-tar"
    with client.open(
        "POST", path, query=query, body=body, content_type=kind, patient=True
    ) as lines:
        for line in map(json.loads, filter(bytes.strip, lines)):
            if line.get("error"):
                raise ApiError(400, line["error"], line.get("reasonCode", ""))


def host_program_mounts() -> list[Json]:
    """Return the mounts that give a container on this machine the machine's programs."""
    return [_bind(f"/{name}", f"/host/{name}") for name in _PROGRAMS if Path("/", name).exists()]


def _bind(source: str, target: str) -> Json:
    return {"Type": "bind", "Source": source, "Target": target, "ReadOnly": True}


def remove_stale_helpers(client: Client) -> None:
    """Remove the helpers that a command left when it was killed."""
    for service in client.get("/services"):
        if HELPER in spec_labels(service["Spec"]):
            client.delete(f"/services/{service['ID']}")


def volume_mismatch_reason(shoal: Client, volume: str, node: str, timeout_s: float) -> str:
    """Return "" if Shoal and Docker have the same files as `volume` on `node`, or else a reason."""
    is_same = _script(shoal, SAME, [volume], node, timeout_s, f"check volume {volume}")
    if is_same is None:
        return f"volume {volume} of {node} was not taken over"
    return "" if is_same else f"volume {volume} of {node} is not the same in Docker and Shoal"


def unlink_volume(shoal: Client, volume: str, node: str, timeout_s: float) -> None:
    """Give Shoal's `volume` an empty directory, if it has a link.

    `volume_mismatch_reason` undoes that.
    """
    _script(shoal, UNLINK, [volume], node, timeout_s, f"unlink Shoal's volume {volume}")


def has_anonymous_volume_data(
    shoal: Client, containers: list[str], node: str, timeout_s: float
) -> bool:
    """Whether these containers of Docker have files in anonymous volumes. Raises CliError."""
    has_none = _script(shoal, NO_ANONYMOUS, containers, node, timeout_s, "check Docker's tasks")
    if has_none is None:
        raise CliError(f"node {node} was not taken over: run `shoal migrate node` there")
    return not has_none


def _script(
    shoal: Client, text: str, arguments: list[str], node: str, timeout_s: float, purpose: str
) -> bool | None:
    """Run a script on `node`. Return False for _DIFFERS, and None without `migrate node`."""
    command = ["chroot", "/host", "/bin/sh", "-c", text, "sh", *arguments]
    root = _bind("/", "/host") | {"ReadOnly": text == NO_ANONYMOUS}
    box = {"Image": IMAGE, "Command": command, "Mounts": [root]}
    template = {"ContainerSpec": box, "Placement": {"Constraints": [f"node.hostname=={node}"]}}
    with _task(shoal, template, _ENDED, timeout_s) as status:
        error = status.get("Err") or status["State"]
    if status["State"] == "complete":
        return True
    if (status.get("ContainerStatus") or {}).get("ExitCode") == _DIFFERS:
        return False
    # matches text: Docker's
    if status["State"] == "rejected" and "localhost" in error:  # it tried to pull IMAGE
        return None
    raise CliError(f"cannot {purpose} on {node}: {error}")


def check_image_pull(
    client: Client, spec: Json, node: str, login: Mapping[str, str], timeout_s: float, remedy: str
) -> None:
    """Let `node` get the image of a service, and start nothing. Raises CliError if it cannot.

    The helper has the service's constraints and reservations, so these are checked, too.
    """
    given = spec["TaskTemplate"]
    placement = {"Constraints": [*specs.constraints(spec), f"node.hostname=={node}"]}
    box = {"Image": specs.container_spec(spec)["Image"], "Command": [_MISSING]}
    template = {"ContainerSpec": box, "Placement": placement, "Resources": given.get("Resources")}
    with _task(client, template, _ENDED, timeout_s, login) as status:
        error = status.get("Err") or status["State"]
    # matches text: the path, whatever the words around it
    if _MISSING not in error:
        remedy = f": {remedy}" * (status["State"] == "rejected")
        raise CliError(f"{spec['Name']}: cannot start on {node}: {error}{remedy}")


def read_docker_secrets(
    docker: Client, ids: Mapping[str, str], timeout_s: float
) -> dict[str, bytes]:
    """Return the data of Docker's secrets, by name. `ids` has their ids. Raises CliError.

    Docker gives it only to tasks, but root can read the files of a task on this machine.
    """
    files = [
        {
            "SecretID": id,
            "SecretName": name,
            "File": {"Name": id, "UID": "0", "GID": "0", "Mode": 0o400},
        }
        for name, id in ids.items()
    ]
    box = {
        "Image": ensure_helper_image(docker),
        "Command": ["sleep", "600"],
        "StopSignal": "SIGKILL",
        "Mounts": host_program_mounts(),
        "Secrets": files,
    }
    here = f"node.id=={docker.get('/info')['Swarm']['NodeID']}"
    template = {"ContainerSpec": box, "Placement": {"Constraints": [here]}}
    with _task(docker, template, ("running", *_ENDED), timeout_s) as status:
        if status["State"] != "running":
            raise CliError(
                "cannot read Docker's secrets, as no task starts on this manager "
                f"({status.get('Err')}): is it drained? See: docker node ls"
            )
        container = docker.get(f"/containers/{status['ContainerStatus']['ContainerID']}/json")
        return {name: read_secret(container["State"]["Pid"], id) for name, id in ids.items()}


def read_secret(pid: int, name: str) -> bytes:
    return Path(f"/proc/{pid}/root/run/secrets/{name}").read_bytes()


def ensure_helper_image(docker: Client) -> str:
    """Return the id of the helpers' image in Docker, which pulls no ids. Create it if needed."""
    found = docker.get("/images/json", filters={"reference": [IMAGE]})
    return str(found[0]["Id"]) if found else create_helper_image(docker, {})


@contextlib.contextmanager
def _task(
    client: Client,
    template: Json,
    until: Collection[str],
    timeout_s: float,
    login: Mapping[str, str] | None = None,
) -> Iterator[Json]:
    """Run one task, and give its status once its state is in `until`, or no node takes it."""
    template = template | {"RestartPolicy": {"Condition": "none"}}
    spec = {"Name": NAME, "Labels": {HELPER: ""}, "TaskTemplate": template}
    id = client.post("/services/create", spec, login)["ID"]
    try:
        end = time.monotonic() + timeout_s
        while not (found := _reached(client.get("/tasks", filters={"service": [id]}), until)):
            if time.monotonic() > end:
                raise CliError(f"a task of {NAME} did not start within {timeout_s:g} s")
            time.sleep(POLL_S)
        yield found
    finally:
        client.delete(f"/services/{id}")


def _reached(tasks: Sequence[Json], until: Collection[str]) -> Json | None:
    for status in (task["Status"] for task in tasks):
        if status["State"] in until or (status["State"] == "pending" and status.get("Err")):
            return dict(status)
    return None
