"""Warns of the files that a stack would lose, also before any task has shown its image.

The rules are in `manager/queries/ephemeral_data.py` and `manager/deployments/file_conflicts.py`.
"""

import asyncio
from collections.abc import Iterable

from common.model.service import Service
from common.model.stack import StackSpec
from common.model.task import Task
from node.api.cluster.image_lookups import look_up_images
from node.api.cluster.services import leading_manager
from node.api.server.daemon_interface import Backend


async def warnings_before_start(
    daemon: Backend, stack: StackSpec, *, is_deployment: bool
) -> list[str]:
    """Return the warnings for the prepared specs in `stack`."""
    from manager.queries import ephemeral_data, kept_files  # only managers need them
    from manager.specs import local_volumes

    view = leading_manager(daemon).store.view()
    specs = list(filter(ephemeral_data.may_hold_data, stack.services))
    exact = {}
    earlier = {}
    for spec in specs:
        await asyncio.sleep(0)  # a stack can have thousands of services
        services = view.find(Service, name=spec.name)
        tasks = [task for service in services for task in view.find(Task, service_id=service.id)]
        image = ephemeral_data.spec_image(spec.task_template)
        exact[spec.name] = ephemeral_data.image_settings(tasks, image)
        earlier[spec.name] = ephemeral_data.image_settings(tasks)
    images = await look_up_images(daemon, stack, (s for s in specs if exact[s.name] is None))
    warnings = []
    for spec in specs:
        await asyncio.sleep(0)
        image = ephemeral_data.spec_image(spec.task_template)
        # The next version of an image mostly has the same settings.
        settings = exact[spec.name] or images.get(image) or earlier[spec.name]
        deployed = next(iter(view.find(Service, name=spec.name)), None)
        service = Service(id="", spec=local_volumes.with_kept_volumes(spec, deployed))
        is_kept = is_deployment and kept_files.stays_with_files(spec)
        warnings += ephemeral_data.deployment_warnings(service, settings, keeps_volumes=is_kept)
    return warnings


async def warnings_after_start(daemon: Backend, names: Iterable[str]) -> list[str]:
    """Return the warnings for the services with these names."""
    from manager.deployments import file_conflicts
    from manager.diagnosis import set_aside_files
    from manager.queries import ephemeral_data

    view, found = leading_manager(daemon).store.view(), []
    for name in names:
        await asyncio.sleep(0)
        for service in view.find(Service, name=name):
            found += ephemeral_data.warnings(view, service)
            found += file_conflicts.service_warnings(view, service)
            found += set_aside_files.warnings(view, service)
    return list(dict.fromkeys(found))
