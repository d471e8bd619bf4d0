"""Converts a service of a compose file to the ContainerSpec of Docker's API. Does no I/O."""

import posixpath
from collections.abc import Mapping
from typing import Any

from common.compose import misplaced_labels
from common.compose.error_collector import Keys
from common.compose.section_reader import Section
from common.compose.yaml_document import unset_variable_hint
from common.docker import value_syntax
from common.errors import Invalid

Spec = dict[str, Any]

_USUAL_PROTECTION = "is left out: tasks have the usual protection"
_SELINUX = "is left out: nodes set no labels of SELinux"
_MODES = {"ro": ("ReadOnly", True), "rw": ("ReadOnly", False)}
# Mount options for Docker Desktop on a Mac; Shoal ignores them
_HINTS = ("cached", "delegated", "consistent")
_TMPFS = (
    "uid", "gid", "nr_inodes", "nr_blocks", "ro", "rw", "exec", "noexec", "suid", "nosuid",
    "dev", "nodev", "noatime",
)  # fmt: skip
_PROPAGATION = ("shared", "slave", "private", "rshared", "rslave", "rprivate")


def drop_empty_values(spec: Spec) -> Spec:
    """Return `spec` without missing and empty values. The values false and 0 stay."""
    return {name: value for name, value in spec.items() if value or value == 0}


def convert_container(
    section: Section, env: list[str], mounts: list[Spec], files: Mapping[str, list[Spec]]
) -> Spec:
    """Return the ContainerSpec of a service.

    The caller calculates `env`, `mounts` and `files` (secrets and configs), because they depend on
    the rest of the project.
    """
    misplaced_labels.check(section)
    _note_empty_commands(section)
    return drop_empty_values(
        {
            "Image": section.get_string("image"),
            "Labels": section.get_mapping("labels"),
            "Command": section.get_command("entrypoint"),
            "Args": section.get_command("command"),
            "Hostname": section.get_string("hostname"),
            "Env": env,
            "Dir": section.get_string("working_dir"),
            "User": section.get_string("user"),
            "Groups": section.get_strings("group_add"),
            "Init": section.get_bool("init"),
            "TTY": section.get_bool("tty"),
            "OpenStdin": section.get_bool("stdin_open"),
            "ReadOnly": section.get_bool("read_only"),
            "Privileges": _privileges(section),
            "StopSignal": section.get_string("stop_signal"),
            "StopGracePeriod": section.get_duration("stop_grace_period"),
            "Healthcheck": _health(section.section("healthcheck")),
            "Hosts": _hosts(section),
            "DNSConfig": drop_empty_values(
                {
                    "Nameservers": [*filter(None, section.get_strings("dns"))],
                    "Search": section.get_strings("dns_search"),
                    "Options": section.get_strings("dns_opt"),
                }
            ),
            "Isolation": section.get_string("isolation"),
            "Sysctls": section.get_mapping("sysctls"),
            "CapabilityAdd": section.get_strings("cap_add"),
            "CapabilityDrop": section.get_strings("cap_drop"),
            "Ulimits": _ulimits(section),
            "OomScoreAdj": section.get_int("oom_score_adj"),
            "Mounts": mounts,
            **files,
        }
    )


def _privileges(section: Section) -> Spec:
    """Return `no-new-privileges` of `security_opt`. The other options are left out with a note."""
    found = {}
    for option in section.get_strings("security_opt"):
        name, _, value = option.replace(":", "=", 1).partition("=")
        if name == "no-new-privileges" and value in ("", "true", "false"):
            found = {} if value == "false" else {"NoNewPrivileges": True}
        elif name == "label":
            section.add_verbose_note("security_opt", f"{option} {_SELINUX}")
        elif value == "unconfined":
            section.add_verbose_note("security_opt", f"{option} {_USUAL_PROTECTION}")
        else:  # a profile may be stricter than the usual one
            section.add_note("security_opt", f"{option} {_USUAL_PROTECTION}")
    if found:
        why = "no-new-privileges applies, as with compose; `docker stack deploy` would leave it out"
        section.add_verbose_note("security_opt", why)
    return found


def _note_empty_commands(section: Section) -> None:
    """Add a note for an empty command, with which Compose clears that of the image."""
    if section.get_raw("entrypoint") in ("", []) and not section.get_raw("command"):
        section.add_note(
            "entrypoint", "is empty, so that of the image is used; to clear it, set command:"
        )
    if section.get_raw("command") in ("", []) and not section.get_raw("entrypoint"):
        section.add_note(
            "command", "is empty, so that of the image is used; to clear it, set entrypoint:"
        )


def _health(section: Section) -> Spec:
    if not section.key_names():
        return {}
    test = section.get_raw("test")
    found = section.get_strings("test")
    if isinstance(test, str):
        found = ["CMD-SHELL", test]
    if section.get_bool("disable"):
        found = ["NONE"]
    spec = {
        "Test": found,
        "Interval": section.get_duration("interval"),
        "Timeout": section.get_duration("timeout"),
        "Retries": section.get_int("retries"),
        "StartPeriod": section.get_duration("start_period"),
        "StartInterval": section.get_duration("start_interval"),
    }
    section.report_unknown_keys()
    return drop_empty_values(spec)


def _hosts(section: Section) -> list[str]:
    """Return the service's `extra_hosts` (NAME:ADDRESS, NAME=ADDRESS) as lines of /etc/hosts."""
    texts = section.get_strings("extra_hosts")
    pairs = [split_extra_host(text) for text in texts]
    for text, (name, address) in zip(texts, pairs, strict=True):
        if not address or not name:
            section.add_error(
                "extra_hosts", f"{name}: write NAME=ADDRESS{unset_variable_hint(text)}"
            )
    return [f"{address.strip('[]')} {name}" for name, address in pairs]


def split_extra_host(text: str) -> tuple[str, str]:
    name, _, address = text.partition("=" if "=" in text else ":")
    return name.strip(), address.strip()


def _ulimits(section: Section) -> list[Spec]:
    value = section.section("ulimits")
    found = []
    for name in value.key_names():
        if isinstance(value.get_raw(name), dict):
            both = value.section(name)
            soft, hard = both.get_int("soft"), both.get_int("hard")
            both.report_unknown_keys()
        else:
            soft = hard = value.get_int(name)
        if soft is None or hard is None:
            value.add_error(name, "write a number, or soft: and hard:")
        found.append({"Name": name, "Soft": soft, "Hard": hard})
    return found


def convert_mounts(section: Section, volumes: Mapping[str, Spec | None]) -> list[Spec]:
    """Return the mounts of a service. `volumes` has the options of the project's volumes by key."""
    found = []
    for item, keys in section.list_items("volumes"):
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
            mount["VolumeOptions"] = drop_empty_values(options | own | {"Labels": both})
        labels = mount.get("VolumeOptions", {}).get("Labels", {})
        misplaced_labels.check_volume(section, keys, labels)
        found.append(drop_empty_values(mount))
    return found + [_tmpfs(section, text) for text in section.get_strings("tmpfs")]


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
        section.problems.add(keys, why + unset_variable_hint(text))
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
            section.problems.add_verbose_note(keys, f"{word} {_SELINUX}")
        elif word not in _HINTS:
            why = "is left out, as with docker: use ro, rw or nocopy"
            section.problems.add_note(keys, f"{word!r} {why}")
    return mount


def _long_mount(section: Section) -> Spec:
    kind = section.get_choice("type", ("volume", "bind", "tmpfs", "cluster")) or "volume"
    bind, volume, tmpfs = (section.section(name) for name in ("bind", "volume", "tmpfs"))
    if bind.has_value("selinux"):
        bind.add_verbose_note("selinux", _SELINUX)
    recursive = bind.get_choice("recursive", ("enabled", "disabled"))
    mode = tmpfs.get_file_mode("mode")
    section.get_choice("consistency", _HINTS)
    mount = {
        "Type": kind,
        "Source": section.get_strict_string("source")
        if kind == "volume"
        else section.get_string("source"),
        "Target": section.get_string("target"),
        "ReadOnly": section.get_bool("read_only"),
        "BindOptions": drop_empty_values(
            {
                "Propagation": bind.get_string("propagation"),
                "CreateMountpoint": bind.get_bool("create_host_path"),
                "NonRecursive": True if recursive == "disabled" else None,
            }
        ),
        "VolumeOptions": drop_empty_values(
            {
                "NoCopy": volume.get_bool("nocopy"),
                "Subpath": volume.get_string("subpath"),
                "Labels": volume.get_mapping("labels"),
            }
        ),
        "TmpfsOptions": drop_empty_values({"SizeBytes": tmpfs.get_size("size"), "Mode": mode}),
    }
    if not mount["Target"]:
        section.add_error("target", "is missing")
    if kind == "bind" and not mount["Source"]:
        section.add_error("source", "is missing")
    for part in (bind, volume, tmpfs, section):
        part.report_unknown_keys()
    return drop_empty_values(mount) | {"Type": kind}


def _tmpfs(section: Section, text: str) -> Spec:
    """Return the mount that `text` describes as PATH[:size=64m,mode=1777,…].

    With options other than size and mode, such as uid, the result is not a mount of type tmpfs, but
    a volume in memory. Each task gets its own volume.
    """
    path, _, words = text.partition(":")
    choices: Spec = {}
    others = []
    if not path.startswith("/"):
        why = f"{str(text)!r}: write a path that begins with /{unset_variable_hint(text)}"
        section.add_error("tmpfs", why)
    for word in filter(None, words.split(",")):
        name, _, value = word.partition("=")
        try:
            if name == "size":
                choices["SizeBytes"] = value_syntax.parse_size(value)
            elif name == "mode":
                choices["Mode"] = int(value, 8)
            elif name not in _TMPFS:
                known = ", ".join(("size", "mode", *_TMPFS))
                section.add_error("tmpfs", f"{text!r}: {name!r} is not known; use {known}")
            else:
                others.append(word)
        except Invalid as error:
            section.add_error("tmpfs", f"{text!r}: {error}")
        except ValueError:
            section.add_error("tmpfs", f"{text!r}: mode is not octal")
    mount = {"Type": "tmpfs", "Target": posixpath.normpath(path), "TmpfsOptions": choices}
    if not others:
        return drop_empty_values(mount)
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
