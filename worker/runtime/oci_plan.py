"""Converts an OCI configuration to the plan for starting a container. Does no I/O.

Settings for which OCI has no field are annotations:

    org.shoal.overlay.lower   the layers, topmost first, as a JSON list. Their overlay is mounted
                              at root.path, inside the container's mount namespace only
    org.shoal.overlay.upper   directory for the container's changes
    org.shoal.overlay.work    directory that the kernel needs for an overlay with changes
    org.shoal.overlay.nodev   "true": no device file in the root works
    org.shoal.writable        directories that stay writable in a read-only root, as a JSON list
    org.shoal.user            "user[:group]", resolved in the image's own passwd and group files
    org.shoal.groups          more groups, names or numbers, as a JSON list
    org.shoal.seccomp         a file with the seccomp filter in the kernel's form
    org.shoal.confined        "true": the seccomp filter is the built-in one (for shims up to 0.3.0)
    org.shoal.init            "true": the first process is a small init program
    org.shoal.log             "none": the container's output is not stored
    org.shoal.log.max-size    maximum size of one log file in bytes; 0: no limit
    org.shoal.log.max-files   maximum number of log files
    org.shoal.log.compress    "true": rotated files are compressed
    org.shoal.log.buffer      bytes to keep in memory while the disk is slow; more is dropped
    org.shoal.stdin           "open": stdin stays open; "once": it is closed when an attached client
                              ends its input
    org.shoal.userns          {"uids": [[inside, outside, count]], "gids": …}: a user namespace
    org.shoal.runtime         path of another OCI runtime that starts the container
    org.shoal.requires        containers that must run at the start, as a JSON list: their
                              namespaces are entered by paths below /proc
    org.shoal.image, org.shoal.name, org.shoal.owner
                              not used here; the engine reads them if the container's record is lost
"""

import contextlib
import json
import resource
from collections.abc import Iterator
from typing import Any

from worker.runtime import capabilities, mount_options
from worker.runtime import syscalls as sc
from worker.runtime.plan import (
    RLIMITS,
    Capabilities,
    ContainerPlan,
    Device,
    IdMapping,
    LogSettings,
    Mount,
    NamespaceToJoin,
    Process,
    ProcessUser,
)

PREFIX = "org.shoal."
# Option of bind mounts and overlays: mount only this path of the source. Symbolic links cannot lead
# out of the source.
SUBPATH = f"{PREFIX}subpath="

_NAMESPACES = {
    "pid": sc.CLONE_NEWPID,
    "mount": sc.CLONE_NEWNS,
    "ipc": sc.CLONE_NEWIPC,
    "uts": sc.CLONE_NEWUTS,
    "cgroup": sc.CLONE_NEWCGROUP,
    "network": sc.CLONE_NEWNET,
}


class PlanError(ValueError):
    """Raised if a configuration has an error, or a setting that this runtime does not support."""


@contextlib.contextmanager
def translate_field_errors() -> Iterator[None]:
    """Within this context, a field that is missing or has a wrong type raises PlanError."""
    try:
        yield
    except (LookupError, TypeError, AttributeError, ArithmeticError, RecursionError) as error:
        text = f"a field of the configuration is missing or has a wrong type: {error!r}"
        raise PlanError(text) from error


@translate_field_errors()
def plan_container(config: dict[str, Any]) -> ContainerPlan:
    """Return the plan for an OCI configuration. Raises ValueError, usually a PlanError."""
    linux, notes = config.get("linux") or {}, config.get("annotations") or {}
    root = config.get("root") or {}
    if not root.get("path"):
        raise PlanError("root.path is missing")
    namespaces, joins = _namespaces(linux.get("namespaces") or ())
    lower = tuple(json.loads(notes.get(f"{PREFIX}overlay.lower", "[]")))
    return ContainerPlan(
        namespaces=namespaces,
        joins=joins,
        requires=tuple(json.loads(notes.get(f"{PREFIX}requires", "[]"))),
        root=root["path"],
        lower=lower,
        upper=notes.get(f"{PREFIX}overlay.upper", ""),
        work=notes.get(f"{PREFIX}overlay.work", ""),
        root_attributes=_root_attributes(notes),
        root_read_only=bool(root.get("readonly")),
        writable=tuple(json.loads(notes.get(f"{PREFIX}writable", "[]"))),
        mounts=tuple(plan_mount(entry) for entry in config.get("mounts") or ()),
        devices=tuple(_device(entry) for entry in linux.get("devices") or ()),
        masked=tuple(linux.get("maskedPaths") or ()),
        read_only=tuple(linux.get("readonlyPaths") or ()),
        sysctls=tuple((_sysctl(k), str(v)) for k, v in (linux.get("sysctl") or {}).items()),
        hostname=config.get("hostname") or "",
        domainname=config.get("domainname") or "",
        process=plan_process(config.get("process") or {}, notes),
        init=notes.get(f"{PREFIX}init") == "true",
        cgroup=_relative(linux.get("cgroupsPath") or ""),
        resources=linux.get("resources") or {},
        log=_log(notes),
        stdin=notes.get(f"{PREFIX}stdin", ""),
        runtime=notes.get(f"{PREFIX}runtime", ""),
        confined=notes.get(f"{PREFIX}confined") == "true",
    )


@translate_field_errors()
def plan_process(entry: dict[str, Any], notes: dict[str, str]) -> Process:
    """Return the plan for a process, from the member `process` of an OCI configuration.

    `notes` are the annotations. The user can be a name that the image defines. Raises ValueError,
    usually a PlanError.
    """
    args, user = tuple(entry.get("args") or ()), entry.get("user") or {}
    if not args:
        raise PlanError("process.args is empty: the image names no command, so give one")
    groups = tuple(json.loads(notes.get(f"{PREFIX}groups", "[]")))
    numeric = f"{user.get('uid', 0)}:{user.get('gid', 0)}"
    caps = entry.get("capabilities") or {}
    console = entry.get("consoleSize") or {}
    return Process(
        args=args,
        env=parse_environment(entry.get("env") or ()),
        cwd=entry.get("cwd") or "/",
        tty=bool(entry.get("terminal")),
        size=(int(console.get("height", 0)), int(console.get("width", 0))),
        identity=ProcessUser(
            notes.get(f"{PREFIX}user", numeric),
            groups + tuple(str(g) for g in user.get("additionalGids") or ()),
        ),
        capabilities=Capabilities(*(_mask(caps.get(name)) for name in Capabilities._fields)),
        no_new_privileges=bool(entry.get("noNewPrivileges")),
        rlimits=tuple(_rlimit(limit) for limit in entry.get("rlimits") or ()),
        oom_score_adj=entry.get("oomScoreAdj"),
        seccomp=notes.get(f"{PREFIX}seccomp", ""),
        mapping=_mapping(notes.get(f"{PREFIX}userns", "")),
        apparmor=entry.get("apparmorProfile") or "",
        umask=_umask(user.get("umask")),
    )


def _umask(value: int | None) -> int:
    """Return the umask of a process. The default is 0022, as in runc."""
    if value is None:
        return 0o022
    if not 0 <= value <= 0o777:
        raise PlanError(f"process.user.umask = {value} is not valid: use 0 to 511, which is 0777")
    return value


def _mapping(text: str) -> IdMapping:
    given = json.loads(text or "{}")
    uids, gids = (tuple(tuple(row) for row in given.get(name, ())) for name in ("uids", "gids"))
    return IdMapping(uids, gids)


def parse_environment(lines: "tuple[str, ...] | list[str]") -> dict[str, str]:
    """Return the variables in `NAME=value` texts.

    The last value of a name counts. Texts without a name or without = are ignored.
    """
    pairs = (line.partition("=") for line in lines)
    return {name: value for name, equals, value in pairs if equals and name}


def plan_mount(entry: dict[str, Any]) -> Mount:
    """Return the plan for one member of `mounts`. Raises PlanError.

    Unknown options are passed to the file system. For a bind mount, they are errors.
    """
    target, kind = entry.get("destination") or "", entry.get("type") or ""
    if not target.startswith("/"):
        raise PlanError(f"mounts: destination {target!r} is not an absolute path")
    data, recursive, propagation, idmapped, subpath = [], False, None, False, ""
    copies_up = False
    attributes, options = mount_options.split(entry.get("options") or ())
    for option in options:
        if option in ("bind", "rbind"):
            kind, recursive = "bind", option == "rbind"
        elif option in mount_options.PROPAGATION:
            propagation = mount_options.PROPAGATION[option]
        elif option == "idmap":
            idmapped = True
        elif option == "tmpcopyup" and kind == "tmpfs":
            copies_up = True
        elif option.startswith(SUBPATH):
            subpath = option.removeprefix(SUBPATH)
        else:
            name, equals, value = option.partition("=")
            data.append((name, value if equals else None))
    if kind == "bind" and data:
        raise PlanError(f"mounts: {target}: a bind mount has no option {data[0][0]!r}")
    source = entry.get("source") or ""
    return Mount(
        target, kind, source, attributes, tuple(data), recursive, propagation, idmapped, subpath,
        copies_up,
    )  # fmt: skip


def _namespaces(
    entries: "list[dict[str, str]] | tuple[()]",
) -> tuple[int, tuple[NamespaceToJoin, ...]]:
    flags, joins = 0, []
    for entry in entries:
        kind, path = entry.get("type", ""), entry.get("path", "")
        if kind not in _NAMESPACES:
            raise PlanError(f"linux.namespaces: {kind!r} is not supported by the built-in runtime")
        if path and kind == "mount":
            raise PlanError("linux.namespaces: a mount namespace must be a new one")
        if path:
            joins.append(NamespaceToJoin(_NAMESPACES[kind], path))
        else:
            flags |= _NAMESPACES[kind]
    if not flags & sc.CLONE_NEWNS:
        raise PlanError("linux.namespaces: a mount namespace is needed")
    return flags, tuple(joins)


def _device(entry: dict[str, Any]) -> Device:
    return Device(
        entry["path"],
        entry.get("type", "c"),
        int(entry.get("major", 0)),
        int(entry.get("minor", 0)),
        int(entry.get("fileMode", 0o666)),
        int(entry.get("uid", 0)),
        int(entry.get("gid", 0)),
    )


def _sysctl(name: str) -> str:
    """Return the path of a sysctl: net/ipv4/ip_forward for net.ipv4.ip_forward.

    If the first separator is a slash, the name is a path. Otherwise, a slash stands for a dot.
    """
    path = name if "/" in name.partition(".")[0] else name.translate(str.maketrans("./", "/."))
    if ".." in path.split("/") or path.startswith("/"):
        raise PlanError(f"linux.sysctl: {name!r} is not a sysctl")
    return path


def _rlimit(entry: dict[str, Any]) -> tuple[str, int, int]:
    if entry["type"] not in RLIMITS:
        raise PlanError(f"process.rlimits: unknown limit {entry['type']!r}")
    soft, hard = (_infinite(entry[key]) for key in ("soft", "hard"))
    return entry["type"], soft, hard


def _infinite(value: int) -> int:
    return resource.RLIM_INFINITY if value < 0 or value >= 1 << 63 else value


def _relative(path: str) -> str:
    parts = [part for part in path.split("/") if part]
    if not parts or ".." in parts:
        raise PlanError(f"linux.cgroupsPath: {path!r} must name a cgroup under the mount point")
    return "/".join(parts)


def _root_attributes(notes: dict[str, str]) -> int:
    return sc.MOUNT_ATTR_NODEV if notes.get(f"{PREFIX}overlay.nodev") == "true" else 0


def _mask(names: "list[str] | None") -> int:
    try:
        return capabilities.to_bitmask(names or [])
    except KeyError as error:
        raise PlanError(f"process.capabilities: unknown capability {error}") from None


def _log(notes: dict[str, str]) -> LogSettings | None:
    if notes.get(f"{PREFIX}log") == "none":
        return None
    return LogSettings(
        max_size=int(notes.get(f"{PREFIX}log.max-size", "0")),
        max_files=int(notes.get(f"{PREFIX}log.max-files", "1")),
        compress=notes.get(f"{PREFIX}log.compress") == "true",
        buffer=int(notes.get(f"{PREFIX}log.buffer", "0")),
    )
