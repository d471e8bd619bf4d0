"""Keeps a second stack from the same compose file away from the volumes of the first one.

A volume with a fixed `name:` has that name in staging and in each preview. Managers cannot compare
the files, but both stacks then have a service of the same name that writes to it. Stacks from
different files may share a name, and a stack that already uses the volume goes on. A namesake with
another program, and with the volume at another path, shows a different file. Blue and green stacks
may share the volume of a service with the label `shoal.volumes: shared`.

The scheduler lets such tasks wait. `manager/deployments/volume_claims.py` refuses their specs.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from common.docker.image_reference import is_shared_image
from common.model.extension_labels import SOURCES, STACK
from common.model.service import Service
from common.model.stack import Stack
from common.model.task import Task
from common.model.volume import VolumeCopy, VolumeRecord
from common.volumes.anonymous_volumes import clean
from manager.queries import ephemeral_data, nodes
from manager.specs import local_volumes
from manager.specs.local_volumes import VolumeScope
from manager.store.view import View
from manager.volume_rules import consumers, records

REMEDY = (
    "remove name: from the volume, so that each stack gets its own; or, to share the files, write "
    "external: true"
)
_REGISTRY = re.compile(r"\A[^/]*[.:][^/]*/")
_REMEMBERED_MAX = 3  # any number of previews may have had a volume as an external one


class ForeignVolume(NamedTuple):
    """A volume that a service calls its own, though it is that of the stack `owner`."""

    name: str
    owner: str

    @property
    def waiting_reason(self) -> str:
        return f"waits for a choice: its volume {self.name} belongs to another stack"


def foreign_volumes(
    view: View, service: Service, task: Task | None = None
) -> Iterator[ForeignVolume]:
    """Yield the volumes with which `task` must not start, or else any task of `service`."""
    if task is not None:
        service = replace(service, spec=replace(service.spec, task_template=task.spec))
    for name in defined_volumes(service, task.slot if task is not None else None):
        owner = earlier_user(view, service, name)
        if owner and not may_share(view, service, owner):
            yield ForeignVolume(name, owner)


def is_kept_out(view: View, service: Service, volume: str) -> bool:
    """Whether `volume` is one of the `foreign_volumes` of `service`."""
    if not (owner := earlier_user(view, service, volume)):
        return False
    slot = local_volumes.first_slot_mounting(service, volume) or 0
    return volume in defined_volumes(service, slot) and not may_share(view, service, owner)


def remembered_namesakes(service: Service, volume: str, copy: VolumeCopy) -> list[str]:
    """Return the users of `copy` whose stacks may come back to `volume` after their removal.

    Of a blue and a green stack that share it, one is often removed while the other is updated.
    """
    own, ending = consumers.consumer_name(service), f"_{short_name(service)}"
    found = [user for user in copy.users if user != own and user.endswith(ending)]
    return found[:_REMEMBERED_MAX] if found and volume in defined_volumes(service) else []


def may_share(view: View, service: Service, owner: str) -> bool:
    """Whether its label lets `service` use the volume of `owner`. No preview or database may."""
    if not consumers.allows_multiple_writers(service):
        return False
    names = (consumers.service_stack(service.spec), owner)
    if any(stack.expiry is not None for name in names for stack in view.find(Stack, name=name)):
        return False
    namesakes = view.find(Service, name=f"{owner}_{short_name(service)}")
    return not any(map(local_volumes.is_stateful, (service, *namesakes)))


def defined_volumes(service: Service, only_slot: int | None = None) -> list[str]:
    """Return the volumes to which `service` writes, and which its file does not call external."""
    stack = consumers.service_stack(service.spec)
    if not stack or consumers.is_helper_job(service.spec):
        return []
    spec = service.spec.task_template
    slots = local_volumes.initial_slots(service) if only_slot is None else [only_slot]
    if not any("{{" in mount.source for mount in local_volumes.volume_mounts(spec)):
        slots = slots[:1]
    found: dict[str, None] = {}
    for slot in slots:
        for volume in local_volumes.task_volumes(service, slot):
            if volume.scope not in (VolumeScope.SERVICE, VolumeScope.SLOT):
                continue
            for mount in consumers.writable_mounts(service, volume.name, slot):
                options = mount.volume_options
                if options is None or (options.labels or {}).get(STACK) != stack:
                    continue
                # With a device, the files are the same under any name.
                if options.driver_config is None or "device" not in options.driver_config.options:
                    found[volume.name] = None
    return list(found)


def earlier_user(view: View, service: Service, volume: str) -> str:
    """Return `namesake_stack`, unless that stack is evidently from another file."""
    stack = namesake_stack(view, service, volume)
    namesakes = view.find(Service, name=f"{stack}_{short_name(service)}") if stack else []
    return "" if any(are_unrelated(volume, service, other) for other in namesakes) else stack


def are_unrelated(volume: str, one: Service, other: Service) -> bool:
    """Whether two services differ in more than the environments of one file do."""
    images = [ephemeral_data.spec_image(each.spec.task_template) for each in (one, other)]
    # A built image is named after its service, so its name says nothing.
    if any(map(_is_built, (one, other))):
        return False
    ours, theirs = map(_image_words, images)
    if not ours.isdisjoint(theirs) or any(map(local_volumes.is_stateful, (one, other))):
        return False
    ours, theirs = (_targets(each, volume) for each in (one, other))
    return bool(ours and theirs) and ours.isdisjoint(theirs)


def _image_words(image: str) -> set[str]:
    """Return the digest and the words of the repository, without its registry.

    Environments may have their own repositories, such as shop-staging or acme/shop/pr-17.
    """
    names = consumers.image_repo_and_digest(image)
    paths = (_REGISTRY.sub("", name) for name in names)
    return {word for path in paths for word in re.split("[-_./]+", path)}


def _is_built(service: Service) -> bool:
    image = ephemeral_data.spec_image(service.spec.task_template)
    return SOURCES in service.spec.labels or is_shared_image(image)


def _targets(service: Service, volume: str) -> set[str]:
    slot = local_volumes.first_slot_mounting(service, volume) or 0
    return {clean(mount.target) for mount in consumers.writable_mounts(service, volume, slot)}


def namesake_stack(view: View, service: Service, volume: str) -> str:
    """Return the stack whose namesake of `service` has had `volume` first, or ""."""
    stack, record = consumers.service_stack(service.spec), records.get(view, volume)
    labelled = (record.owner, *(copy.stack for copy in record.copies))
    if stack in labelled:
        return ""
    users = {user for copy in record.copies for user in copy.users}
    for other in filter(None, labelled):
        namesake = f"{other}_{short_name(service)}".lower()
        if namesake in users and not has_used(view, stack, record, other):
            return other
    return ""


def has_used(view: View, stack: str, record: VolumeRecord, other: str) -> bool:
    """Whether `stack` has had a task with the volume, which it may share with the stack `other`."""
    users = {user for copy in record.copies for user in copy.users}
    if _is_named_after(stack, other):  # like shop_staging after shop
        users = set(users_outside(other, tuple(users)))
    if any(_is_named_after(stack, user) for user in users):
        return True
    # The record does not note tasks that have a volume on each node.
    return any(
        nodes.was_ever_placed(task) and consumers.task_mounts_volume(service, task, record.id)
        for service in consumers.services_mounting(view, record.id, removed=True)
        if consumers.service_stack(service.spec) == stack
        for task in view.find(Task, service_id=service.id)
    )


def short_name(service: Service) -> str:
    """Return the name that `service` has in its compose file."""
    return service.spec.name.removeprefix(f"{consumers.service_stack(service.spec)}_").lower()


def _is_named_after(stack: str, name: str) -> bool:
    return name.lower().startswith(f"{stack.lower()}_")


def users_outside(stack: str, users: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(user for user in users if not _is_named_after(stack, user))
