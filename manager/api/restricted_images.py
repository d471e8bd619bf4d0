"""Marks the images that a role for some stacks has chosen, so that nodes check the right to them.

The mark is part of the spec, so tasks, revisions, runs and backup jobs have it, too. It changes
only together with the image, and so never replaces tasks by itself.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from common.docker.image_reference import is_shared_image
from common.model import proxy_network
from common.model.access_control import ALL_STACKS
from common.model.caller_context import current_caller
from common.model.deployment import Deployment
from common.model.service import Service, ServiceSpec
from common.model.task import ContainerSpec
from manager.deployments import contents
from manager.queries.stacks import stack_objects
from manager.queries.visibility import stack_of_service
from manager.specs import revisions
from manager.store.view import View


def mark_restricted_image(view: View, spec: ServiceSpec, old: Service | None) -> ServiceSpec:
    """Return `spec` with the right `restricted_image`. `old` is the service that gets `spec`."""
    container = spec.task_template.container_spec
    caller = current_caller()
    if container is None or caller is None:  # the cluster derives its specs from stored ones
        return spec
    before = old.spec.task_template.container_spec if old is not None else None
    marks = _marks(view, stack_of_service(spec), container.image)
    if before is not None and before.image == container.image:
        mark = before.restricted_image
    elif is_shared_image(container.image) or container.image == proxy_network.NODE_HAPROXY:
        mark = False  # these come from no registry
    elif caller.is_admin or ALL_STACKS in caller.stacks:
        mark = container.restricted_image and any(marks)  # a rollback or a run keeps the mark
    else:
        mark = all(marks)  # what an admin has given to the stack stays usable
    container = replace(container, restricted_image=mark)
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


def _marks(view: View, stack: str, image: str) -> Iterator[bool]:
    """Yield the mark of each current and earlier spec of `stack` that has `image`."""
    specs = [
        spec for one in stack_objects(view, stack, Service) for _, spec in revisions.history(one)
    ]
    for deployment in view.find(Deployment, stack=stack):
        if image in deployment.images:
            specs += contents.unpack(deployment).stack.services
    for spec in specs:
        container = spec.task_template.container_spec or ContainerSpec()
        if container.image == image:
            yield container.restricted_image
