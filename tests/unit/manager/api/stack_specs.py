"""The specs of a small stack, and of a volume on a file server."""

from msgspec.structs import replace

from common.model.mounts import DriverConfig, VolumeOptions
from common.model.network import NetworkSpec
from common.model.secret import SecretSpec
from common.model.service import ServiceSpec
from common.model.stack import StackSpec
from common.model.task import ContainerSpec, FileTarget, PortConfig, SecretReference
from tests.support import build

KEY = SecretSpec(name="s_key", data=b"one")
NET = NetworkSpec(name="s_net")
ON_A_SERVER = VolumeOptions(driver_config=DriverConfig(options={"type": "nfs"}))


def web(name: str = "s_web", image: str = "web:1", *, port: int = 0, **more: str) -> ServiceSpec:
    """Return a service on the stack's network, with the stack's secret."""
    file = SecretReference(secret_id="", secret_name="s_key", file=FileTarget(name="key"))
    container = ContainerSpec(image=image, secrets=(file,))
    ports = (PortConfig(target_port=80, published_port=port),) if port else ()
    task = build.task_spec(container_spec=container, networks=("s_net",))
    return build.service(name, task=task, ports=ports, labels=more or None).spec


def shop(*services: ServiceSpec, **more: object) -> StackSpec:
    base = StackSpec(name="s", services=services, networks=(NET,), secrets=(KEY,), source="file")
    return replace(base, **more)
