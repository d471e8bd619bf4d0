"""Converts a service of a compose file to the ContainerSpec of Docker's API. Does no I/O."""

import posixpath
from collections.abc import Mapping
from typing import Any

from common.compose import misplaced_labels
from common.compose.document import unset_variable
from common.compose.problems import Keys
from common.compose.section import Section
from common.docker import docker_values
from common.errors import Invalid

Spec = dict[str, Any]

_SELINUX = "is left out: nodes set no labels of SELinux"
_MODES = {"ro": ("ReadOnly", True), "rw": ("ReadOnly", False)}
# Mount options for Docker Desktop on a Mac; Shoal ignores them
_HINTS = ("cached", "delegated", "consistent")
_TMPFS = (
    "uid", "gid", "nr_inodes", "nr_blocks", "ro", "rw", "exec", "noexec", "suid", "nosuid",
    "dev", "nodev", "noatime",
)  # fmt: skip
_PROPAGATION = ("shared", "slave", "private", "rshared", "rslave", "rprivate")


def compact(spec: Spec) -> Spec:
    """Return `spec` without missing and empty values. The values false and 0 stay."""
    return {name: value for name, value in spec.items() if value not in (None, "", [], {}, ())}


def container(
    section: Section, env: list[str], mounts: list[Spec], files: Mapping[str, list[Spec]]
) -> Spec:
    """Return the ContainerSpec of a service.

    The caller calculates `env`, `mounts` and `files` (secrets and configs), because they depend on
    the rest of the project.
    """
    misplaced_labels.check(section)
    _note_empty_commands(section)
    return compact(
        {
            "Image": section.text("image"),
            "Labels": section.table("labels"),
            "Command": section.words("entrypoint"),
            "Args": section.words("command"),
            "Hostname": section.text("hostname"),
            "Env": env,
            "Dir": section.text("working_dir"),
            "User": section.text("user"),
            "Groups": section.texts("group_add"),
            "Init": section.flag("init"),
            "TTY": section.flag("tty"),
            "OpenStdin": section.flag("stdin_open"),
            "ReadOnly": section.flag("read_only"),
            "Privileges": _privileges(section),
            "StopSignal": section.text("stop_signal"),
            "StopGracePeriod": section.duration("stop_grace_period"),
            "Healthcheck": _health(section.section("healthcheck")),
            "Hosts": _hosts(section),
            "DNSConfig": compact(
                {
                    "Nameservers": [*filter(None, section.texts("dns"))],
                    "Search": section.texts("dns_search"),
                    "Options": section.texts("dns_opt"),
                }
            ),
            "Isolation": section.text("isolation"),
            "Sysctls": section.table("sysctls"),
            "CapabilityAdd": section.texts("cap_add"),
            "CapabilityDrop": section.texts("cap_drop"),
            "Ulimits": _ulimits(section),
            "OomScoreAdj": section.number("oom_score_adj"),
            "Mounts": mounts,
            **files,
        }
    )


def _privileges(section: Section) -> Spec:
    """Return `no-new-privileges` of `security_opt`. The other options are left out with a note."""
    found = {}
    for option in section.texts("security_opt"):
        name, _, value = option.replace(":", "=", 1).partition("=")
        if name == "no-new-privileges" and value in ("", "true", "false"):
            found = {} if value == "false" else {"NoNewPrivileges": True}
        elif name == "label":
            section.detail("security_opt", f"{option} {_SELINUX}")
        else:
            section.note("security_opt", f"{option} is left out: tasks have the usual protection")
    if found:
        why = "no-new-privileges applies, as with compose; `docker stack deploy` would leave it out"
        section.detail("security_opt", why)
    return found


def _note_empty_commands(section: Section) -> None:
    """Add a note for an empty command, with which Compose clears that of the image."""
    if section.raw("entrypoint") in ("", []) and not section.raw("command"):
        section.note(
            "entrypoint", "is empty, so that of the image is used; to clear it, set command:"
        )
    if section.raw("command") in ("", []) and not section.raw("entrypoint"):
        section.note(
            "command", "is empty, so that of the image is used; to clear it, set entrypoint:"
        )


def _health(section: Section) -> Spec:
    test = section.raw("test")
    found = section.texts("test")
    if isinstance(test, str):
        found = ["CMD-SHELL", test]
    if section.flag("disable"):
        found = ["NONE"]
    spec = {
        "Test": found,
        "Interval": section.duration("interval"),
        "Timeout": section.duration("timeout"),
        "Retries": section.number("retries"),
        "StartPeriod": section.duration("start_period"),
        "StartInterval": section.duration("start_interval"),
    }
    section.report_unknown_keys()
    return compact(spec)


def _hosts(section: Section) -> list[str]:
    """Return the service's `extra_hosts` (NAME:ADDRESS, NAME=ADDRESS) as lines of /etc/hosts."""
    texts = section.texts("extra_hosts")
    pairs = [split_host(text) for text in texts]
    for text, (name, address) in zip(texts, pairs, strict=True):
        if not address or not name:
            section.bad("extra_hosts", f"{name}: write NAME=ADDRESS{unset_variable(text)}")
    return [f"{address.strip('[]')} {name}" for name, address in pairs]


def split_host(text: str) -> tuple[str, str]:
    name, _, address = text.partition("=" if "=" in text else ":")
    return name.strip(), address.strip()


def _ulimits(section: Section) -> list[Spec]:
    value = section.section("ulimits")
    found = []
    for name in value.names():
        if isinstance(value.raw(name), dict):
            both = value.section(name)
            soft, hard = both.number("soft"), both.number("hard")
            both.report_unknown_keys()
        else:
            soft = hard = value.number(name)
        if soft is None or hard is None:
            value.bad(name, "write a number, or soft: and hard:")
        found.append({"Name": name, "Soft": soft, "Hard": hard})
    return found


def mounts(section: Section, volumes: Mapping[str, Spec | None]) -> list[Spec]:
    """Return the mounts of a service. `volumes` has the options of the project's volumes by key."""
    found = []
    for item, keys in section.items("volumes"):
        if isinstance(item, dict):
            mount = _long_mount(Section(item, keys, section.problems))
        elif isinstance(item, str):
            mount = _short_mount(section, keys, item)
        else:
            section.problems.add(keys, "write SOURCE:TARGET, or TARGET alone")
            continue
        if mount["Type"] == "cluster":  # the compose file need not define a cluster volume
            named = volumes.get(mount.get("Source", "")) or {}
            mount["Source"] = named.get("Source", mount.get("Source"))
        elif mount["Type"] == "volume" and (name := mount.get("Source")):
            if name not in volumes:
                section.problems.add(keys, f"volume {name} is not defined: add it under volumes:")
                continue
            named = volumes[name] or {}
            own = mount.get("VolumeOptions", {})
            mount["Source"] = named.get("Source", name)
            options = named.get("VolumeOptions", {})
            both = options.get("Labels", {}) | own.get("Labels", {})
            mount["VolumeOptions"] = compact(options | own | {"Labels": both})
        labels = mount.get("VolumeOptions", {}).get("Labels", {})
        misplaced_labels.check_volume(section, keys, labels)
        found.append(compact(mount))
    return found + [_tmpfs(section, text) for text in section.texts("tmpfs")]


def _short_mount(section: Section, keys: Keys, text: str) -> Spec:
    """Return the mount that `text` describes as [SOURCE:]TARGET[:MODE].

    A SOURCE that begins with / . or ~ is a path, and any other SOURCE is the name of a volume.
    """
    source, colon, rest = text.partition(":")
    if not colon:
        return {"Type": "volume", "Target": text}
    target, _, mode = rest.partition(":")
    if not source or not target:
        why = f"{str(text)!r}: write SOURCE:TARGET, or TARGET alone"
        section.problems.add(keys, why + unset_variable(text))
    elif ":" in mode:
        section.problems.add(keys, f"{str(text)!r}: too many colons; put commas between options")
    mount: Spec = {
        "Type": "bind" if source.startswith(("/", ".", "~")) else "volume",
        "Source": source,
        "Target": target,
    }
    for word in filter(None, mode.split(",")):
        if word in _MODES:
            name, value = _MODES[word]
            mount[name] = value
        elif word == "nocopy":
            mount["VolumeOptions"] = {"NoCopy": True}
        elif word in _PROPAGATION:
            mount.setdefault("BindOptions", {})["Propagation"] = word
        elif word in ("z", "Z"):
            section.problems.detail(keys, f"{word} {_SELINUX}")
        elif word not in _HINTS:
            why = "is left out, as with docker: use ro, rw or nocopy"
            section.problems.note(keys, f"{word!r} {why}")
    return mount


def _long_mount(section: Section) -> Spec:
    kind = section.choice("type", ("volume", "bind", "tmpfs", "cluster")) or "volume"
    bind, volume, tmpfs = (section.section(name) for name in ("bind", "volume", "tmpfs"))
    if bind.has_value("selinux"):
        bind.detail("selinux", _SELINUX)
    recursive = bind.choice("recursive", ("enabled", "disabled"))
    mode = tmpfs.mode("mode")
    section.choice("consistency", _HINTS)
    mount = {
        "Type": kind,
        "Source": section.deliberate_text("source") if kind == "volume" else section.text("source"),
        "Target": section.text("target"),
        "ReadOnly": section.flag("read_only"),
        "BindOptions": compact(
            {
                "Propagation": bind.text("propagation"),
                "CreateMountpoint": bind.flag("create_host_path"),
                "NonRecursive": True if recursive == "disabled" else None,
            }
        ),
        "VolumeOptions": compact(
            {
                "NoCopy": volume.flag("nocopy"),
                "Subpath": volume.text("subpath"),
                "Labels": volume.table("labels"),
            }
        ),
        "TmpfsOptions": compact({"SizeBytes": tmpfs.size("size"), "Mode": mode}),
    }
    if not mount["Target"]:
        section.bad("target", "is missing")
    if kind == "bind" and not mount["Source"]:
        section.bad("source", "is missing")
    for part in (bind, volume, tmpfs, section):
        part.report_unknown_keys()
    return compact(mount) | {"Type": kind}


def _tmpfs(section: Section, text: str) -> Spec:
    """Return the mount that `text` describes as PATH[:size=64m,mode=1777,…].

    With options other than size and mode, such as uid, the result is not a mount of type tmpfs, but
    a volume in memory. Each task gets its own volume.
    """
    path, _, words = text.partition(":")
    choices: Spec = {}
    others = []
    if not path.startswith("/"):
        why = f"{str(text)!r}: write a path that begins with /{unset_variable(text)}"
        section.bad("tmpfs", why)
    for word in filter(None, words.split(",")):
        name, _, value = word.partition("=")
        try:
            if name == "size":
                choices["SizeBytes"] = docker_values.size(value)
            elif name == "mode":
                choices["Mode"] = int(value, 8)
            elif name not in _TMPFS:
                known = ", ".join(("size", "mode", *_TMPFS))
                section.bad("tmpfs", f"{text!r}: {name!r} is not known; use {known}")
            else:
                others.append(word)
        except Invalid as error:
            section.bad("tmpfs", f"{text!r}: {error}")
        except ValueError:
            section.bad("tmpfs", f"{text!r}: mode is not octal")
    mount = {"Type": "tmpfs", "Target": posixpath.normpath(path), "TmpfsOptions": choices}
    if not others:
        return compact(mount)
    size, mode = choices.get("SizeBytes"), choices.get("Mode")
    options = [f"size={size}"] if size else []
    options += [f"mode={mode:o}"] if mode else []
    memory = {"type": "tmpfs", "device": "tmpfs", "o": ",".join([*options, *others])}
    driver = {"Name": "local", "Options": memory}
    return {
        "Type": "volume",
        "Target": mount["Target"],
        "VolumeOptions": {"NoCopy": True, "DriverConfig": driver},
    }
