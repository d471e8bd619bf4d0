"""Finds the services whose image was built or loaded anew under the name that they already have.

Without a registry, a spec has no digest, so such an image changes nothing in it.
"""

from collections.abc import Mapping, Sequence

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.deploy.pull_policies import Policy, PullPolicy
from cli.deploy.stack_images import ImageReport
from common.compose.container_spec import Spec
from common.compose.swarm_ignored_keys import DeployedStack, container_spec

_SERVICE = "com.docker.swarm.service.name"


def check_local_images(
    client: Client, specs: Sequence[Spec], deployed: DeployedStack, policies: Mapping[str, Policy]
) -> ImageReport:
    """Compare the running tasks with the images of their node. Only the daemon's own is seen."""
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
        if any(container["Image"] == container["ImageID"] for container in containers):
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
