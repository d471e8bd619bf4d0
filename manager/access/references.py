"""Checks that a service refers only to what its stack owns, or what is open to it.

The errors for networks, secrets and configs of others are those for missing ones.
"""

import re
from collections.abc import Iterator

from common.docker.image_reference import is_shared, parse
from common.errors import Forbidden, Hidden
from common.model import routes
from common.model.access import ALL_STACKS, Caller, ImageClaim
from common.model.base import Object
from common.model.deployment import Deployment
from common.model.extension_labels import BACKUP_BY, BACKUP_OF, OPEN_TO, STACK
from common.model.mounts import Mount
from common.model.network import ON_EVERY_NODE, Network
from common.model.node import Node
from common.model.secret import Config, Secret
from common.model.service import Service, ServiceSpec
from common.model.task import ContainerSpec
from common.model.volume import ClusterVolume, CopyState
from manager.access.ownership import may_use, refusal, stack_of
from manager.specs import api_socket, extensions, pull_credentials, stacks
from manager.specs.backup_names import backup_name, restore_name
from manager.specs.backup_template import template_of
from manager.specs.local_volumes import volume_mounts
from manager.store.view import View
from manager.volume_rules import records

_IMAGE_ID = re.compile(r"sha256:.*|[0-9a-f]+")


class References:
    """Checks the services of one transaction. `before` and `after` are whole states."""

    def __init__(self, before: View, after: View, caller: Caller) -> None:
        self._before = before
        self._after = after
        self._caller = caller
        self._foreign: list[Service] = []
        self._own: list[Service] = []
        # The job that backs up a service has no stack, and uses nothing beyond that service and
        # its template.
        for service in (one for one in before.all(Service) if BACKUP_OF not in one.spec.labels):
            is_own = caller.has_stack(stack_of(before, service))
            (self._own if is_own else self._foreign).append(service)
        self._foreign_stacks = {name for name in stacks.names(before) if not caller.has_stack(name)}
        # Images that the caller may use only if their registry says so
        self.claims: list[ImageClaim] = []

    def check_name(self, what: str, name: str, stack: str) -> None:
        """Raise Forbidden if a new object would take a name that others have or will need.

        Clients name the objects of a stack STACK_NAME, also those of stacks that come later.
        """
        if name.lower().startswith("shoal-"):
            raise refusal(self._caller, f"name a {what} {name}", "begin the name differently")
        if not self._is_own_name(name):
            raise Forbidden(
                f"{self._caller.name} may not use the name {name} for a {what}, because it looks "
                f"like one of another stack; begin it with {stack}_ and no other stack's name"
            )

    def _is_own_name(self, name: str) -> bool:
        if "_" not in name or ALL_STACKS in self._caller.stacks:
            return True
        name = name.lower()
        named = {*self._caller.stacks, *self._foreign_stacks}
        fitting = [stack for stack in named if name.startswith(f"{stack.lower()}_")]
        longest = max(map(len, fitting), default=0)
        return bool(fitting) and all(
            self._caller.has_stack(s) for s in fitting if len(s) == longest
        )

    def check_service(self, service: Service) -> None:
        """Raise Forbidden or Hidden unless the caller may decide what runs in `service`."""
        stack, task = service.spec.labels.get(STACK, ""), service.spec.task_template
        container = task.container_spec or ContainerSpec()
        for what, name, found in self._named(service, container):
            if found is None or not may_use(self._after, self._caller, found, stack):
                raise Hidden(
                    f"{what} {name} not found; one outside of the stack needs the label "
                    f"{OPEN_TO}={stack}"
                )
        for mount in volume_mounts(task):
            self._check_volume(mount, stack)
        if (
            self.needs_registry(container.image)
            and container.image not in self._caller.proven_images
        ):
            self.claims.append(ImageClaim(container.image, pull_credentials.found(service, task)))
        self.check_socket(service.spec)
        self.check_backup_job(service)
        self._check_not_backup_of_others(service)

    def _named(
        self, service: Service, container: ContainerSpec
    ) -> Iterator[tuple[str, str, Object | None]]:
        """Yield the kind, the name and the object of everything that `service` refers to."""
        view, spec = self._after, service.spec
        for wish in spec.task_template.networks:
            if wish.target in ON_EVERY_NODE:
                raise refusal(self._caller, f"use the network {wish.target}")
            if wish.target != routes.NETWORK_ID:  # its tasks reach only the proxy
                network = view.get(Network, wish.target)
                if network is not None and network.spec.driver not in ("", "overlay"):
                    raise refusal(self._caller, f"use a network of driver {network.spec.driver}")
                yield "network", network.spec.name if network else wish.target, network
        for secret in container.secrets:
            yield "secret", secret.secret_name, view.get(Secret, secret.secret_id)
        for config in container.configs:
            yield "config", config.config_name, view.get(Config, config.config_id)
        for mount in container.mounts:
            if mount.type == "cluster":
                volumes = view.find(ClusterVolume, name=mount.source.lower())
                yield "volume", mount.source, volumes[0] if volumes else None
        wishes = extensions.read(spec)
        near = (*wishes.near, *wishes.near_preferred, *wishes.apart, *wishes.apart_preferred)
        others: list[tuple[type[Object], str]] = [(Secret, wishes.cert), (Secret, wishes.password)]
        others += [(Service, one.name) for one in near]
        others += [(Service, one.name) for one in wishes.depends_on]
        for kind, name in (one for one in others if one[1]):
            named = [
                o for each in extensions.candidates(spec, name) for o in view.find(kind, name=each)
            ]
            if named:
                yield kind.__name__.lower(), name, named[0]

    def check_backup_job(self, service: Service, *, without: str = "") -> None:
        """Raise Hidden unless `service` may run the job that its label shoal.backup.by means.

        `without`: check only if the label has meant this job until now.
        """
        by, stack = service.spec.labels.get(BACKUP_BY, "").strip(), stack_of(self._after, service)
        if not by or (without and without.lower() not in extensions.candidates(service.spec, by)):
            return
        job = template_of(self._after, service)
        if job is None or not may_use(self._after, self._caller, job, stack):
            raise Hidden(
                f"job {by} for the backups of {service.spec.name} not found; keep it in the stack, "
                f"or give one outside of it the label {OPEN_TO}={stack}"
            )

    def _check_volume(self, mount: Mount, stack: str) -> None:
        """A volume belongs to the stack in its label, which it gets from its first service."""
        caller, name = self._caller, mount.source
        asked = mount.volume_options.labels.get(STACK, stack) if mount.volume_options else stack
        if not caller.has_stack(asked):
            raise refusal(caller, f"label volume {name} for stack {asked[:80]}")
        # A template can become any name that begins like it.
        start, is_template, _ = name.partition("{{")
        if is_template and "_" not in start and ALL_STACKS not in caller.stacks:
            raise refusal(caller, f"use the volume {name}", f"begin its name with {stack}_")

        def fits(other: str) -> bool:
            begun, is_open, _ = other.partition("{{")
            return (
                other == name
                or (bool(is_template) and begun.startswith(start))
                or (bool(is_open) and start.startswith(begun))
            )

        def is_mounted_by(services: list[Service]) -> bool:
            return any(
                fits(m.source) for s in services for m in volume_mounts(s.spec.task_template)
            )

        owners = set()
        for node in self._before.all(Node):
            if node.volumes is None:
                raise Forbidden(
                    f"{caller.name} cannot use volume {name}, because node "
                    f"{node.description.hostname or node.id} has not reported its volumes; start "
                    "it with release 0.3.0 or later, or remove it"
                )
        view = self._before
        for record in records.every(view) if is_template else [records.get(view, name)]:
            if not record.is_path and fits(record.id):
                if record.having(CopyState.MOUNTED):
                    raise refusal(caller, f"use volume {name}, which has a driver or options")
                owners |= {copy.stack for copy in records.existing(record)}
        if is_used := any(
            m.source == name for s in self._own for m in volume_mounts(s.spec.task_template)
        ):
            owners.discard("")  # an admin has given the stack a volume without a label
        if not all(map(caller.has_stack, owners)) or (not owners and is_mounted_by(self._foreign)):
            raise refusal(caller, f"use volume {name}, which is not one of stack {stack}")
        # Until it exists on a node, a volume is only a name, which others could use later.
        is_new = not is_used and (is_template or not owners)
        if is_new and not caller.has_stack("") and not ("_" in start and self._is_own_name(start)):
            raise refusal(caller, f"create the volume {name}", f"begin its name with {stack}_")

    def needs_registry(self, image: str) -> bool:
        """Whether the caller may use `image` only if its registry allows that.

        Nodes keep the images of all stacks together, and run them without asking. Raises Forbidden
        or Hidden if the caller may not use it at all.
        """
        caller = self._caller
        if ALL_STACKS in caller.stacks or any(_image(one) == image for one in self._own):
            return False
        earlier = (one for s in caller.stacks for one in self._before.find(Deployment, stack=s))
        if any(image in one.images for one in earlier):  # as for a rollback
            return False
        if _IMAGE_ID.fullmatch(image):
            raise refusal(caller, f"name an image by its id, {image[:80]}", "write NAME:TAG")
        name = parse(image)
        if is_shared(image):
            users = (parse(_image(one)) for one in self._foreign if is_shared(_image(one)))
            names = [name, *(other for other in users if other.digest == name.digest)]
            if not name.digest or not all(self._is_own_name(one.path) for one in names):
                raise Hidden(f"No such image: {image}")
        logins = (login for one in self._foreign for login in one.credentials)
        return any(login.repository == name.repository for login in logins)

    def check_socket(self, spec: ServiceSpec) -> None:
        """Raise Forbidden if the label shoal.api grants more than the caller has."""
        caller, given = self._caller, api_socket.granted(spec)
        if given is None:
            return
        if not caller.role.includes(given.role):
            raise refusal(caller, f"give service {spec.name} the role {given.role.value}")
        for stack in given.stacks:
            if not caller.has_stack(stack):
                which = "all stacks" if stack == ALL_STACKS else f"stack {stack}"
                raise refusal(
                    caller,
                    f"give service {spec.name} a role for {which}",
                    f"set the label shoal.api.stacks={','.join(caller.stacks)}",
                )

    def _check_not_backup_of_others(self, service: Service) -> None:
        """The job that makes a service's backups gets its volumes."""
        name = service.spec.name.lower()
        for other in self._foreign:
            job = other.spec.labels.get(BACKUP_BY, "").strip()
            made = (backup_name(other.spec.name).lower(), restore_name(other.spec.name).lower())
            if job and name in (*made, *extensions.candidates(other.spec, job)):
                raise refusal(self._caller, f"change {name}, which backs up another stack")


def _image(service: Service) -> str:
    container = service.spec.task_template.container_spec
    return "" if container is None else container.image
