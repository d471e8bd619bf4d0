"""The configuration of an image, and the credentials for a registry."""

import msgspec

from common.model.base import Model
from common.model.task import HealthConfig

_f = msgspec.field


class ImageConfig(Model, frozen=True, kw_only=True):
    """The defaults for containers: the field `config` of an OCI image configuration."""

    user: str = ""
    exposed_ports: dict[str, dict[str, str]] | None = None
    env: tuple[str, ...] | None = None
    entrypoint: tuple[str, ...] | None = None
    cmd: tuple[str, ...] | None = None
    volumes: dict[str, dict[str, str]] | None = None
    working_dir: str = ""
    labels: dict[str, str] | None = None
    stop_signal: str = ""
    healthcheck: HealthConfig | None = None
    shell: tuple[str, ...] | None = None
    # Instructions that run when a build uses the image as its base
    on_build: tuple[str, ...] | None = None


class RegistryAuth(msgspec.Struct, frozen=True, kw_only=True):
    """Credentials for one registry, as in the header `X-Registry-Auth`."""

    username: str = ""
    password: str = ""
    auth: str = ""
    serveraddress: str = ""
    identitytoken: str = ""
    registrytoken: str = ""

    def __repr__(self) -> str:
        return f"RegistryAuth(username={self.username!r}, …)"

    @property
    def is_empty(self) -> bool:
        """Whether this object has no credentials.

        Some clients send the header even if the user is not logged in.
        """
        return not (self.username or self.auth or self.identitytoken or self.registrytoken)
