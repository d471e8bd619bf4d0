"""Copies the images of this machine's Docker to Shoal.

Docker has two image stores. In the classic one, an image's id is the digest of its configuration,
as in Shoal. In the containerd store, it is the digest of the manifest or index, and `RepoTags` also
has names such as NAME@DIGEST. Shoal is told Docker's id and digests, so they name the copy, too.
"""

import re
from collections.abc import Callable, Iterator

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.migrate import helper_services
from cli.migrate.state import Json
from common.reason_codes import Reason


def copy_images(docker: Client, shoal: Client, say: Callable[[str], object]) -> Iterator[str]:
    """Copy the images that Shoal lacks, and yield a line for each that cannot be copied."""
    running = {each["ImageID"] for each in docker.get("/containers/json")}
    tagged = {tag: one for one in shoal.get("/images/json") for tag in one["RepoTags"] or ()}
    copied = same = 0
    for name, image in sorted(_wanted(docker.get("/images/json"), running).items()):
        digests, here = _digests(name, image), _find(shoal, name)
        is_same = here is not None and here == _find(shoal, image["Id"])
        # A copy that an earlier release has made lacks the digests.
        if here and is_same and (here["Id"] != image["Id"] or {*digests} <= {*here["RepoDigests"]}):
            same += 1
            continue
        if not is_same and name in tagged and tagged[name]["Created"] > image["Created"]:
            # A database may not run on the files of a later version, nor get one by a move.
            yield (
                f"image {name}: Shoal's is newer, and stays: remove the one that is not needed, "
                "with `shoal image rm --force` or `docker image rm --force`"
            )
            continue
        query: dict[str, object] = {"alias": [image["Id"], *digests]}
        try:
            helper_services.upload_tar(shoal, "/images/load", _saved(docker, name), query)
            now = shoal.get(f"/images/{name}/json")
        except CliError as error:
            # The containerd store can run an image without the files from which it was unpacked.
            is_partial = isinstance(error, ApiError) and error.reason is Reason.ARCHIVE_INCOMPLETE
            advice = (
                "; Docker has saved only a part of it: pull or build it again, or use `shoal pull`"
            )
            yield f"image {name}: {error}{advice if is_partial else ''}"
        else:
            copied += 1
            if here is not None and here["Id"] != now["Id"]:
                say(f"image {name}: Docker's replaces {here['Id'][:19]}")
    say(f"images: {copied} copied, {same} here already")


def missing_image_remedy(image: str) -> str:
    """Return what to do if a node of Shoal cannot get the `image` of a service."""
    copy = "run `shoal migrate node` there"
    if re.fullmatch("(sha256:)?[0-9a-f]{12,64}", image):
        return f"an id cannot be pulled: give the image a tag in that node's Docker, and {copy}"
    if "@" in image:
        return f"give --with-registry-auth, or give the image a tag in Docker, and {copy}"
    return f"{copy}, or give --with-registry-auth"


def _wanted(images: list[Json], running: set[str]) -> dict[str, Json]:
    """Return the images by each of their names. One without a name counts if it runs, by its id."""
    found = {}
    for image in images:
        names = [name for name in image["RepoTags"] or () if not name.startswith("<none>")]
        for name in names or [image["Id"]] * (image["Id"] in running):
            if not name.startswith(f"{helper_services.IMAGE}:"):
                found[name] = image
    return found


def _digests(name: str, image: Json) -> list[str]:
    """Return the names NAME@DIGEST of `image` in the repository of `name`; for an id, all."""
    repository = re.sub(":[^:/]*$", "", name.partition("@")[0])
    known = [one for one in image["RepoDigests"] or () if "@sha256:" in one]
    if name == image["Id"]:
        return known
    if any(one.endswith(image["Id"]) for one in known):
        # The containerd store lists the digest with only one of an image's repositories.
        return [f"{repository}@{image['Id']}"]
    return [one for one in known if one.startswith(f"{repository}@")]


def _find(shoal: Client, name: str) -> Json | None:
    try:
        found: Json = shoal.get(f"/images/{name}/json")
    except ApiError as error:
        if error.status not in (400, 404):  # Docker also lists names that are not valid
            raise
        return None
    return found


def _saved(docker: Client, name: str) -> Iterator[bytes]:
    with docker.open("GET", "/images/get", query={"names": name}, patient=True) as archive:
        while piece := archive.read(1 << 20):
            yield piece
