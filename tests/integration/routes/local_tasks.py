"""Makes the tasks to which a local proxy sends requests."""

from msgspec.structs import replace

from common.model import proxy_network
from common.model.base import Annotations
from common.model.service import Service
from common.model.task import NetworkAttachment, Task
from tests.support import build


def task_at(address: str, service: Service, image: str = "") -> Task:
    """Return a task of `service`; with `image`, one of another release."""
    task = build.task(build.service(image=image) if image else service, id=address)
    attachment = NetworkAttachment(network_id=proxy_network.NETWORK_ID, addresses=(f"{address}/8",))
    return replace(
        task,
        service_id=service.id,
        spec_version=None,
        service_annotations=Annotations(labels=service.spec.labels),
        networks_attachments=(attachment,),
    )
