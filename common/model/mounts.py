"""Mounts of services and containers, as in Docker's API."""

import msgspec

from common.errors import Invalid
from common.model.base import Model

TIME_ZONE_FILES = ("/etc/localtime", "/etc/timezone")
_TMPFS_OPTIONS = (("exec",), ("noexec",))


class BindOptions(Model, frozen=True, kw_only=True):
    propagation: str = ""
    non_recursive: bool = False
    create_mountpoint: bool = False


class DriverConfig(Model, frozen=True, kw_only=True):
    name: str = ""
    options: dict[str, str] = {}


class VolumeOptions(Model, frozen=True, kw_only=True):
    no_copy: bool = False
    labels: dict[str, str] = {}
    driver_config: DriverConfig | None = None
    subpath: str = ""


class ImageOptions(Model, frozen=True, kw_only=True):
    subpath: str = ""


class TmpfsOptions(Model, frozen=True, kw_only=True):
    size_bytes: int = 0
    mode: int = 0
    options: tuple[tuple[str, ...], ...] = ()  # each item is (name,) or (name, value)


class Mount(Model, frozen=True, kw_only=True):
    """A mount. `type` is bind, volume, tmpfs, image or cluster.

    Services cannot use images, and only services can use cluster volumes.

    A volume with an empty `source` is anonymous. For a cluster volume, `source` is its name, or
    "group:NAME" for any volume of this group.
    """

    type: str = msgspec.field(default_factory=lambda: "volume")
    source: str = ""
    target: str = ""
    read_only: bool = False
    consistency: str = ""
    bind_options: BindOptions | None = None
    volume_options: VolumeOptions | None = None
    image_options: ImageOptions | None = None
    tmpfs_options: TmpfsOptions | None = None

    def check_options(self) -> None:
        """Raise Invalid if options belong to another type of mount, or are unknown for a tmpfs."""
        options = {
            "bind": self.bind_options,
            "volume": self.volume_options,
            "image": self.image_options,
            "tmpfs": self.tmpfs_options,
        }
        for kind, given in options.items():
            if given is not None and kind != self.type:
                field = f"{kind.capitalize()}Options"
                raise Invalid(
                    f"mount {self.target}: {field} go with type {kind}, not {self.type}; take them "
                    "out"
                )
        for option in self.tmpfs_options.options if self.tmpfs_options is not None else ():
            if option not in _TMPFS_OPTIONS:
                raise Invalid(
                    f"mount {self.target}: TmpfsOptions.Options has {list(option)}; use "
                    "['exec'] or ['noexec']"
                )
