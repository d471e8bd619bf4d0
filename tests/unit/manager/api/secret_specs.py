"""The specs of a secret, and of a service that uses it."""

from common.model.secret import SecretSpec
from common.model.service import ServiceSpec
from common.model.task import ContainerSpec, FileTarget, SecretReference
from tests.support import build

KEY = SecretSpec(name="key", data=b"sesame")


def using(secret_id: str, image: str = "web:1") -> ServiceSpec:
    """Return the spec of a service that uses a secret."""
    reference = SecretReference(secret_id=secret_id, secret_name="key", file=FileTarget(name="key"))
    container = ContainerSpec(image=image, secrets=(reference,))
    return build.service(container_spec=container).spec
