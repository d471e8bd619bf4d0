"""Collects a container's mounts: from `-v`, `--mount`, `--tmpfs`, and the image. Does no I/O."""

import posixpath

import msgspec

from common.errors import Invalid, NotSupported
from common.model.container import ContainerConfig, HostConfig
from common.model.mounts import DriverConfig, Mount, VolumeOptions
from worker.engine.model.container import MountPoint

DEV = "/dev"
_PROPAGATION = ("private", "rprivate", "slave", "rslave", "shared", "rshared")
# These mount options are ignored. They only matter with SELinux, which Shoal does not support, or
# with Docker Desktop on a Mac.
_WITHOUT_MEANING = ("z", "Z", "consistent", "cached", "delegated")
_TMPFS_SETTINGS = ("size", "mode", "uid", "gid", "nr_inodes", "nr_blocks")
_TMPFS_FLAGS = (
    "ro", "rw", "exec", "noexec", "suid", "nosuid", "dev", "nodev", "defaults",
    "atime", "noatime", "diratime", "nodiratime", "relatime", "strictatime",
)  # fmt: skip
_FORBIDDEN = ("/", "/proc", DEV)
# Bind mounts at these paths are allowed: /dev for the machine's devices, and the files in /proc
# with which LXCFS shows a container its own limits.
_BINDABLE = (
    DEV,
    *(
        f"/proc/{name}"
        for name in (
            "cpuinfo",
            "diskstats",
            "loadavg",
            "meminfo",
            "slabinfo",
            "stat",
            "swaps",
            "uptime",
        )
    ),
)


class MountRequest(msgspec.Struct, frozen=True):
    """A requested mount, and how to create its directory or volume if this does not exist yet."""

    point: MountPoint
    make_source: bool = False  # create the source directory if it does not exist
    labels: tuple[tuple[str, str], ...] = ()  # labels for the volume, if it is created
    driver: str = ""  # driver of the volume; "": an existing volume's driver, or else local
    options: tuple[tuple[str, str], ...] = ()  # options for the volume's driver
    copy: bool = False  # fill an empty volume with the image's files at the mount's path
    # Whether the mount is only declared in `config.volumes`, for example by the image's VOLUME.
    declared: bool = False


def mount_requests(config: ContainerConfig, host: HostConfig) -> list[MountRequest]:
    """Return the mounts that a container's settings ask for, without those of `--volumes-from`.

    The volumes in `config.volumes` come last. They are left out if another mount has the same path.
    Raises Invalid, NotSupported.
    """
    found = [_bind(text, host.volume_driver) for text in host.binds or ()]
    found += [_mount(mount) for mount in host.mounts or ()]
    found += [_tmpfs(target, options) for target, options in (host.tmpfs or {}).items()]
    seen: set[str] = set()
    for request in found:
        if request.point.destination in seen:
            raise Invalid(f"Duplicate mount point: {request.point.destination}")
        seen.add(request.point.destination)
    for target in config.volumes or {}:
        clean = normalize_destination(target)
        if clean not in seen:
            seen.add(clean)  # `config.volumes` may contain both /data and /data/
            point = MountPoint(type="volume", destination=clean, anonymous=True)
            found.append(MountRequest(point, driver=host.volume_driver, copy=True, declared=True))
    return found


def parse_volumes_from(text: str) -> tuple[str, str]:
    """Split a `--volumes-from` value, CONTAINER[:ro|rw]. Raises Invalid."""
    ref, _, mode = text.partition(":")
    if not ref or mode not in ("", "ro", "rw"):
        raise Invalid(f"invalid mode: HostConfig.VolumesFrom {text!r}: write CONTAINER[:ro|rw]")
    return ref, mode


def volumes_from_mounts(mounts: tuple[MountPoint, ...], read_only: bool) -> dict[str, MountPoint]:
    """Return the mounts that another container can take over with `--volumes-from`, by destination.

    With `read_only`, they all become read-only for the other container.
    """
    return {
        point.destination: msgspec.structs.replace(point, read_only=point.read_only or read_only)
        for point in mounts
        if point.type != "tmpfs"
    }


def merge_mounts(own: list[MountPoint], inherited: dict[str, MountPoint]) -> tuple[MountPoint, ...]:
    """Return a container's own mounts, and those `inherited` mounts that have other paths."""
    taken = {point.destination for point in own}
    return (*own, *(point for place, point in inherited.items() if place not in taken))


def normalize_destination(path: str, bind: bool = False) -> str:
    """Return the path of a mount in its simplest form. Raises Invalid if this path is not allowed.

    `bind`: whether the mount is a file or directory of the machine.
    """
    clean = posixpath.normpath(path)
    if not path.startswith("/"):
        raise Invalid(f"invalid mount target {path!r}: it must be an absolute path")
    clean = "/" + clean.lstrip("/")
    if bind and clean in _BINDABLE:
        return clean
    if clean in _FORBIDDEN or clean.startswith("/proc/"):
        raise Invalid(f"invalid mount target {path!r}: it would cover what the container needs")
    return clean


def _bind(text: str, driver: str) -> MountRequest:
    """Parse SOURCE:TARGET[:OPTIONS], or only TARGET for an anonymous volume."""
    parts = text.split(":")
    if len(parts) == 1:
        point = MountPoint(type="volume", destination=normalize_destination(text), anonymous=True)
        return MountRequest(point, driver=driver, copy=True)
    if len(parts) > 3 or not parts[0]:
        raise Invalid(f"invalid volume specification: {text!r}; use SOURCE:TARGET[:OPTIONS]")
    source, target, mode = parts[0], parts[1], parts[2] if len(parts) == 3 else ""
    read_only, propagation, copy = False, "", True
    options = list(filter(None, mode.split(",")))
    if {"ro", "rw"} <= set(options):
        raise Invalid(f"invalid mode: {mode} in {text!r}: it is either ro or rw")
    for option in options:
        if option in ("ro", "rw"):
            read_only = option == "ro"
        elif option in _PROPAGATION:
            propagation = option
        elif option == "nocopy":
            copy = False
        elif option not in _WITHOUT_MEANING:
            raise Invalid(f"invalid mode: {mode} in {text!r}")
    bind = source.startswith("/")
    point = MountPoint(
        type="bind" if bind else "volume",
        source=posixpath.normpath(source) if bind else "",
        name="" if bind else source,
        destination=normalize_destination(target, bind),
        read_only=read_only,
        propagation=propagation,
        mode=mode,
    )
    if bind:
        return MountRequest(point, make_source=True)
    if propagation:
        raise Invalid(
            f"invalid mode: {mode} in {text!r}: {propagation} is for directories of the node"
        )
    return MountRequest(point, driver=driver, copy=copy)


def _mount(mount: Mount) -> MountRequest:
    target = normalize_destination(mount.target, mount.type == "bind")
    mount.check_options()
    if mount.type == "bind":
        return _bind_mount(mount, target)
    if mount.type == "volume":
        return _volume_mount(mount, target)
    if mount.type == "image":
        return _image_mount(mount, target)
    if mount.type == "cluster":
        raise Invalid(f"mount {target}: cluster volumes are for services, not for docker run")
    if mount.type != "tmpfs":
        raise NotSupported(f"mount type {mount.type!r} is not supported")
    if mount.source:
        raise Invalid(f"mount {target}: a tmpfs has no Source")
    options = []
    if mount.tmpfs_options is not None:
        if mount.tmpfs_options.size_bytes:
            options.append(f"size={mount.tmpfs_options.size_bytes}")
        if mount.tmpfs_options.mode:
            options.append(f"mode={mount.tmpfs_options.mode:o}")
        options += [name for (name,) in mount.tmpfs_options.options]
    if mount.read_only:
        options.append("ro")
    return MountRequest(MountPoint(type="tmpfs", destination=target, options=tuple(options)))


def _bind_mount(mount: Mount, target: str) -> MountRequest:
    if not mount.source.startswith("/"):
        raise Invalid(f"mount {target}: the Source of a bind must be an absolute path")
    options = mount.bind_options
    propagation = options.propagation if options is not None else ""
    if propagation and propagation not in _PROPAGATION:
        raise Invalid(f"mount {target}: invalid propagation {propagation!r}")
    point = MountPoint(
        type="bind",
        source=posixpath.normpath(mount.source),
        destination=target,
        read_only=mount.read_only,
        propagation=propagation,
        recursive=not (options is not None and options.non_recursive),
    )
    return MountRequest(point, make_source=options is not None and options.create_mountpoint)


def _volume_mount(mount: Mount, target: str) -> MountRequest:
    options = mount.volume_options
    options = options or VolumeOptions()
    driver = options.driver_config or DriverConfig()
    subpath = _subpath(options.subpath, "VolumeOptions", target)
    point = MountPoint(
        type="volume",
        name=mount.source,
        destination=target,
        read_only=mount.read_only,
        anonymous=not mount.source,
        subpath=subpath,
    )
    return MountRequest(
        point,
        labels=tuple(options.labels.items()),
        driver=driver.name,
        options=tuple(driver.options.items()),
        # With a `subpath`, copy nothing: this directory of the volume must already exist.
        copy=not (options.no_copy or subpath),
    )


def _image_mount(mount: Mount, target: str) -> MountRequest:
    """Return a mount of an image.

    The `source` of the mount is the image's name, which `ContainerCreator` replaces by the image's
    id.
    """
    if not mount.source:
        raise Invalid(f"mount {target}: Source is missing: name the image")
    text = mount.image_options.subpath if mount.image_options is not None else ""
    subpath = _subpath(text, "ImageOptions", target)
    return MountRequest(
        MountPoint(
            type="image", source=mount.source, destination=target, read_only=True, subpath=subpath
        )
    )


def _subpath(text: str, field: str, target: str) -> str:
    """Return a path within a volume or image in its simplest form. Raises Invalid."""
    if not text:
        return ""
    clean = posixpath.normpath(text)
    if clean.startswith(("/", "../")) or clean == ".." or "\0" in clean:
        raise Invalid(
            f"mount {target}: {field}.Subpath {text!r} must be a relative path within the source"
        )
    return "" if clean == "." else clean


def _tmpfs(target: str, options: str) -> MountRequest:
    words = tuple(filter(None, options.split(",")))
    for word in words:
        if word.partition("=")[0] not in _TMPFS_SETTINGS and word not in _TMPFS_FLAGS:
            raise Invalid(f"tmpfs {target}: unknown option {word!r}")
    return MountRequest(
        MountPoint(type="tmpfs", destination=normalize_destination(target), options=words)
    )
