"""Manages the registry credentials of services, which are stored beside the spec, by repository.

The credentials are not part of the spec, so they do not appear when specs are shown, compared or
stored as revisions. New credentials do not cause tasks to be replaced. The latest credentials for a
repository always apply, even after a rollback, because old ones may have expired. Credentials are
sent with a task to nodes that have to pull its image.
"""

import contextlib

from msgspec.structs import replace

from common.docker.image_reference import parse
from common.errors import Invalid
from common.model.image import RegistryAuth
from common.model.service import PullCredentials, Service, ServiceSpec
from common.model.task import TaskSpec

KEPT = 10  # maximum number of repositories, equal to the number of stored revisions
SOURCES = ("", "spec", "previous-spec")


def find(service: Service, spec: TaskSpec) -> RegistryAuth | None:
    """Return the credentials for the image of `spec`, or None if there are none.

    `spec` is a task spec of the service.
    """
    if not service.credentials:
        return None
    repository = image_repository(spec)
    return next((one.auth for one in service.credentials if one.repository == repository), None)


def with_credentials(service: Service, auth: RegistryAuth) -> Service:
    """Return `service` with the credentials `auth` for its image.

    Empty credentials remove the existing ones.
    """
    repository = image_repository(service.spec.task_template)
    rest = tuple(one for one in service.credentials if one.repository != repository)
    new = (
        ()
        if auth.is_empty or not repository
        else (PullCredentials(repository=repository, auth=auth),)
    )
    return replace(service, credentials=(*new, *rest)[:KEPT])


def inherit(service: Service, before: Service, source: str, *, may_move: bool) -> Service:
    """Return `service` with existing credentials, after an update without new ones.

    `before` is the service before the update. `source` is the parameter `registryAuthFrom` of the
    update: it says whether to take the credentials for the image in the spec of `before`, or in its
    previous spec. Credentials of another registry are never used, and those of another repository
    only with `may_move`. Raises Invalid if there is no previous spec.
    """
    spec: ServiceSpec | None = before.spec
    if source == "previous-spec":
        spec = before.previous_spec
        if spec is None:
            raise Invalid(
                f"service {before.spec.name} does not have a previous spec, which "
                f"registryAuthFrom = {source} needs"
            )
    elif find(service, service.spec.task_template) is not None:
        return service
    assert spec is not None
    auth = find(before, spec.task_template)
    scope = _host if may_move else image_repository
    if auth is None or scope(spec.task_template) != scope(service.spec.task_template):
        return service
    return with_credentials(service, auth)


def image_repository(spec: TaskSpec) -> str:
    if spec.container_spec is not None:
        with contextlib.suppress(Invalid):
            return parse(spec.container_spec.image).repository
    return ""


def _host(spec: TaskSpec) -> str:
    return image_repository(spec).partition("/")[0]
