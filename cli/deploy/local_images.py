"""Follows an image that was built or loaded anew under the name that a service already has.

Without a registry, a spec has no digest. As in Compose, a label with the image's ID makes the spec
differ. The command sees only the images of its daemon, and another node may lack the new one. So
a service that may run elsewhere only gets a warning.
"""

from collections.abc import Mapping, Sequence

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.deploy.pull_policies import Policy, PullPolicy
from cli.deploy.stack_images import IMAGE_ID, ImageReport, stateful_reasons
from common.compose.container_spec import Spec
from common.compose.swarm_ignored_keys import DeployedStack, container_spec

_SERVICE = "com.docker.swarm.service.name"


def follow_local_images(
    client: Client, specs: Sequence[Spec], deployed: DeployedStack, policies: Mapping[str, Policy]
) -> ImageReport:
    """Change the specs whose tasks run a replaced image, or say how to take the new one."""
    report = ImageReport([], [])
    for spec in specs:
        name, image = spec["Name"], container_spec(spec).get("Image", "")
        is_held = policies.get(name) in (PullPolicy.NEVER, PullPolicy.MISSING)
        is_unchanged = image == container_spec(deployed.services.get(name, {})).get("Image")
        is_job = {"ReplicatedJob", "GlobalJob"} & spec.get("Mode", {}).keys()
        if not is_held or not is_unchanged or is_job or "sha256:" in image:
            continue
        try:
            containers = client.get("/containers/json", filters={"label": [f"{_SERVICE}={name}"]})
        except ApiError:  # advice is no reason to stop a deployment
            containers = []
        remedy = f"shoal service update --force --no-resolve-image {name}"
        # As in Docker, the list has the image's ID once its name means another image.
        replaced = [each["ImageID"] for each in containers if each["Image"] == each["ImageID"]]
        may_follow = policies[name] is PullPolicy.NEVER and not stateful_reasons([spec], deployed)
        if replaced and may_follow and _take_new_image(client, spec):
            report.notes.append(
                f"{name} gets the new image named {image}; a rollback cannot undo that. To go "
                f"back, deploy again after: shoal tag {replaced[0]} {image}"
            )
        elif replaced:
            report.warnings.append(
                f"{name} runs an image that is no longer {image} on its node; unless this "
                f"deployment replaces its tasks, take the new one with: {remedy}"
            )
        elif not containers and policies[name] is PullPolicy.NEVER:
            report.notes.append(
                f"a new image named {image} replaces no task of {name}; after you have built or "
                f"loaded one on its nodes, run: {remedy}"
            )
    return report


def _take_new_image(client: Client, spec: Spec) -> bool:
    """Write the ID of the daemon's image into `spec`. Return whether that has changed it."""
    container = container_spec(spec)
    try:
        if not _runs_only_here(client, spec):
            return False
        image_id = client.get(f"/images/{container['Image']}/json")["Id"]
    except ApiError:  # the name was removed, or the role may not read images
        return False
    labels = container.get("Labels") or {}
    container["Labels"] = labels | {IMAGE_ID: image_id}
    return bool(labels.get(IMAGE_ID) != image_id)


def _runs_only_here(client: Client, spec: Spec) -> bool:
    info = client.get("/info")
    own = (f"node.hostname=={info['Name']}", f"node.id=={info['Swarm']['NodeID']}")
    constraints = (spec["TaskTemplate"].get("Placement") or {}).get("Constraints") or ()
    is_pinned = any(constraint.replace(" ", "") in own for constraint in constraints)
    return is_pinned or info["Swarm"].get("Nodes") == 1
