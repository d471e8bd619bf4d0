"""Takes over the images and volumes that Docker has on this machine.

A volume is not copied: the directory of Shoal's volume is a link to Docker's. So there is only one
copy of the files, which is never out of date in either cluster, and a move takes no longer for a
large volume. To Shoal it is a plain volume, so it gets a home.
"""

import contextlib
import hashlib
import re
from collections.abc import Callable
from pathlib import Path

from cli.client.client import Client
from cli.client.errors import CliError
from cli.migrate import helper_services
from cli.migrate.compose_projects import PROJECT
from cli.migrate.images import copy_images
from cli.migrate.state import HELPER, SOURCE, Json, spec_labels
from common.disk.atomic_files import sync_directory

_ANONYMOUS = "com.docker.volume.anonymous"  # with this label, `volume prune` would remove it
Say = Callable[[str], object]


def import_images_and_volumes(docker: Client, shoal: Client, say: Say) -> list[str]:
    """Take over all images and volumes that can be, and return a line for each of the others."""
    problems = list(copy_images(docker, shoal, say))
    volumes = sorted(docker.get("/volumes")["Volumes"] or (), key=lambda each: each["Name"])
    roots = {"DOCKER": docker, "SHOAL": shoal}
    variables = {
        name: f"{one.get('/info')['DockerRootDir']}/volumes" for name, one in roots.items()
    }
    mounted = []
    for volume in filter(_is_wanted(docker), volumes):
        name = volume["Name"]
        try:
            if volume["Driver"] == "local" and not volume.get("Options"):
                if _link(shoal, volume):
                    say(f"volume {name}: used where it is, {volume['Mountpoint']}")
                else:
                    say(f"volume {name}: has a directory of its own by now, which stays")
            else:
                _create_same(shoal, volume)
                mounted.append(name)
                say(f"volume {name}: created with the same driver and options")
        except CliError as error:
            problems.append(f"volume {name}: {error}")
    # Also those of earlier calls: their containers in Docker may be gone.
    here = shoal.get("/volumes")["Volumes"] or ()
    linked = {volume["Name"] for volume in here if SOURCE in spec_labels(volume)}
    _hold(docker, [volume["Name"] for volume in volumes if volume["Name"] in linked])
    helper_services.create_helper_image(shoal, variables | {"MOUNTED": " ".join(mounted)})
    return problems


def _is_wanted(docker: Client) -> Callable[[Json], bool]:
    """Return a test that leaves out anonymous volumes, unless a compose project has them."""
    containers = docker.get("/containers/json", all=True, filters={"label": [PROJECT]})
    used = {mount.get("Name") for each in containers for mount in each["Mounts"] or ()}

    def is_wanted(volume: Json) -> bool:
        is_named = not re.fullmatch("[0-9a-f]{64}", volume["Name"])
        return "ClusterVolume" not in volume and (is_named or volume["Name"] in used)

    return is_wanted


def _link(shoal: Client, volume: Json) -> bool:
    """Give Shoal a volume whose directory is that of Docker's `volume`. Safe to repeat.

    Return False if the user has replaced the link by a copy. Raises CliError.
    """
    name, files = volume["Name"], Path(volume["Mountpoint"])
    own = {key: text for key, text in spec_labels(volume).items() if key != _ANONYMOUS}
    # If the volume exists, Shoal returns it as it is.
    made = shoal.post("/volumes/create", {"Name": name, "Labels": own | {SOURCE: str(files)}})
    place = Path(made["Mountpoint"])
    if not place.parent.is_dir():
        raise CliError(f"{place.parent} is missing: give -H the daemon of this machine")
    if SOURCE not in spec_labels(made):
        raise CliError(
            f"Shoal has other files under this name; if not needed: shoal volume rm {name}"
        )
    if place.is_symlink():
        return place.readlink() == files
    if any(place.glob("*")) or shoal.get("/containers/json", all=True, filters={"volume": [name]}):
        return False
    with contextlib.suppress(FileNotFoundError):
        place.rmdir()  # cannot delete files
    place.symlink_to(files)
    sync_directory(place.parent)
    return True


def _create_same(shoal: Client, volume: Json) -> None:
    given = volume.get("Options") or {}
    request = {"Name": volume["Name"], "Driver": volume["Driver"], "DriverOpts": given}
    shoal.post("/volumes/create", request | {"Labels": spec_labels(volume)})


def _hold(docker: Client, volumes: list[str]) -> None:
    """Run a container that only mounts `volumes`.

    After a move, they would be unused for Docker, and a nightly `docker system prune --volumes`
    would delete the database. That command spares only the volumes of running containers.
    """
    if not volumes:
        return
    name = f"shoal-migrate-volumes-{hashlib.sha256(' '.join(volumes).encode()).hexdigest()[:8]}"
    mounts = [
        {
            "Type": "volume",
            "Source": volume,
            "Target": f"/volumes/{volume}",
            "ReadOnly": True,
            "VolumeOptions": {"NoCopy": True},
        }
        for volume in volumes
    ]
    host = {
        "Mounts": [*helper_services.host_program_mounts(), *mounts],
        "NetworkMode": "none",
        "RestartPolicy": {"Name": "always"},
    }
    request = {
        "Image": helper_services.ensure_helper_image(docker),
        "Cmd": ["sleep", "3650d"],
        "User": "65534",
        "StopSignal": "SIGKILL",
        "Labels": {HELPER: ""},
        "HostConfig": host,
    }
    found = docker.get("/containers/json", all=True, filters={"label": [HELPER]})
    earlier = [each["Id"] for each in found if f"/{name}" not in each["Names"]]
    if len(earlier) == len(found):
        docker.post("/containers/create", request, name=name)
    docker.post(f"/containers/{name}/start")
    for id in earlier:
        docker.delete(f"/containers/{id}", force=True)
