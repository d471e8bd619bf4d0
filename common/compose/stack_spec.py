"""Converts compose files to the StackSpec that managers accept (`common/model/stack.py`)."""

import base64
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path

from common.compose import build_config, env_files, merging, service_spec, yaml_document
from common.compose.container_spec import Spec, convert_mounts, drop_empty_values
from common.compose.error_collector import ComposeProblems, Keys
from common.compose.non_string_keys import is_number_or_bool_key
from common.compose.project import Project, active_services, display_path, evaluate_env
from common.compose.section_reader import Section
from common.compose.service_names import hostname_and_link_aliases, network_owner
from common.compose.shared_networks import attach_sidecars
from common.compose.stack_labels import CONTAINER_NAME
from common.compose.start_order import start_order
from common.compose.subnet_size import subnet_size_error
from common.compose.swarm_ignored_keys import DeployedStack, translate_keys
from common.compose.yaml_document import unset_variable_hint
from common.errors import Invalid
from common.model import extension_labels
from common.model.secret import CONFIG_BYTES_MAX, SECRET_BYTES_MAX

_TOP = ("version", "name", "services", "networks", "volumes", "secrets", "configs")
# Networks that every node has; they do not support aliases
_NODE_NETWORKS = ("host", "bridge", "none")
_IGNORED_KEYS = dict.fromkeys(
    ("ipv4_address", "ipv6_address", "link_local_ips", "mac_address"),
    "the cluster gives addresses; use the service's name",
) | dict.fromkeys(("gw_priority", "priority", "interface_name"), "the cluster decides")
_LISTED_NAMES_MAX = 10  # maximum number of variable names in one note
_BRIDGE_OPTIONS = ("com.docker.network.bridge.", "com.docker.network.enable_ipv6")
# Leaving these out would open what the file closes.
_BRIDGE_LIMITS = {
    "com.docker.network.bridge.host_binding_ipv4": ("0.0.0.0", "write the address in ports:"),
    "com.docker.network.bridge.enable_icc": ("true", "use separate networks"),
    "com.docker.network.bridge.enable_ip_masquerade": ("true", "write internal: true"),
}
_REMEDY_DRIVER = "services use overlay networks; remove the driver"


def convert_stack(project: Project, name: str, profiles: Iterable[str] = ()) -> Spec:
    """Return the stack `name`, with containers as under Compose. Raises Invalid."""
    spec, _ = convert_stack_and_builds(project, name, profiles)
    translate_keys(spec, project, ("shm_size", "entrypoint", "hostname"))
    attach_sidecars(spec, project, DeployedStack())
    return spec


def convert_stack_and_builds(
    project: Project,
    name: str,
    profiles: Iterable[str] = (),
    *,
    build_all: bool = False,
    built: Collection[str] = (),
    defer_unsupported: bool = False,
    reads_build_secrets: bool = True,
) -> tuple[Spec, dict[str, build_config.BuildConfig]]:
    """Return the stack `name`, and the builds that it needs by service. Raises Invalid.

    Services that have both `build` and `image` are built with `build_all`, if their full names are
    in `built`, or as `build_config.skip_build_reason` decides. A service that names the image which
    another one builds has the same build. The spec has `build_config.placeholder_image` in place of
    the images to build.
    `swarm_ignored_keys.apply_compose_semantics` completes it. With `defer_unsupported`, unsupported
    keys alone raise nothing, and the caller has to check `project.problems`. Without
    `reads_build_secrets`, the builds cannot run, and the checkout may lack their secrets.
    """
    chosen = active_services(project, profiles)
    top = Section(project.tree, (), project.problems)
    for key in _TOP:
        top.get_raw(key)
    top.report_unknown_keys()
    if not chosen:
        top.add_error("services", "there is none; write at least one, or choose a profile")
    made = _Stack(project=project, top=top, name=name, chosen=chosen)
    spec = made.spec(
        lambda service: build_all or service in built, reads_build_secrets=reads_build_secrets
    )
    if project.problems.has_invalid_values or not defer_unsupported:
        project.problems.raise_if_any()
    return spec, made.builds


def render_yaml(project: Project, profiles: Iterable[str] = (), *, renamed: bool = False) -> str:
    """Return the merged file as YAML, with variables filled in, and only with active services.

    The key `profiles` is removed from these services, so that they can be deployed without choosing
    profiles again. If no service is active, all services stay, with their `profiles`.

    With `renamed`, the chosen name replaces `name:`, so that the text deploys the same stack.
    Stored files keep theirs, because the default names of built images depend on it.
    """
    chosen = {
        name: {key: value for key, value in service.items() if key != "profiles"}
        if isinstance(service, dict)
        else service
        for name, service in active_services(project, profiles).items()
    }
    tree = project.tree | {"services": chosen} if chosen else project.tree
    for kind in ("secrets", "configs"):
        if chosen and (unneeded := _unneeded(project, chosen, kind)):
            tree[kind] = {key: each for key, each in tree[kind].items() if key not in unneeded}
    if renamed and "name" in tree:
        tree = tree | {"name": project.name}
        if not project.name:  # only an included file has a name
            del tree["name"]
    return yaml_document.dump_yaml(tree, is_number_or_bool_key)


class _Stack:
    """Converts the services of a project, and remembers which networks they use."""

    def __init__(self, *, project: Project, top: Section, name: str, chosen: merging.Tree) -> None:
        self._project = project
        self._top = top
        self._name = name
        self._always_built = {key for key, entry in chosen.items() if _is_always_built(entry)}
        obeyed = {key: chosen[key] | {"pull_policy": None} for key in self._always_built}
        self._services = Section(chosen | obeyed, ("services",), project.problems)
        # The services of all profiles. Mistakes in what is not deployed are not reported.
        self._unchecked = Section(project.tree, (), ComposeProblems()).sections("services")
        self._aliases = hostname_and_link_aliases(self._unchecked)
        self._volumes = {
            key: _volume(section, self._real_name(key, section), name)
            for key, section in top.sections("volumes").items()
        }
        self._networks = top.sections("networks")
        self._used: dict[str, None] = {}  # keys of networks that services use
        self.builds: dict[str, build_config.BuildConfig] = {}

    def spec(self, is_asked: Callable[[str], bool], *, reads_build_secrets: bool) -> Spec:
        _note_misspelt_extension(self._top)
        unread = set() if reads_build_secrets else _build_only_secrets(self._unchecked.values())
        files = {"secrets": self._files("secrets", unread), "configs": self._files("configs", ())}
        sections = {name: self._services.section(name) for name in self._services.key_names()}
        order = start_order(sections)
        self._read_builds(sections, files["secrets"], is_asked)
        for_builds = _build_secrets(self._unchecked.values())
        made = [
            self._service(name, section, order[name], files) for name, section in sections.items()
        ]
        used = {
            secret["SecretName"]
            for service in made
            for secret in service.get("TaskTemplate", {})
            .get("ContainerSpec", {})
            .get("Secrets", ())
        }
        # The cluster does not get the secrets that only builds use.
        secrets = [
            file
            for key, (name, file) in files["secrets"].items()
            if file is not None and (name in used or key not in for_builds)
        ]
        networks = [self._network(key) for key in self._used]
        for key, network in zip(self._used, networks, strict=True):
            if network is not None and (why := subnet_size_error(network, made)):
                self._project.problems.add(("networks", key, "ipam"), why)
        return {
            "Name": self._name,
            "Services": made,
            "Networks": [network for network in networks if network is not None],
            "Secrets": secrets,
            "Configs": [file for _, file in files["configs"].values() if file is not None],
        }

    def _read_builds(
        self,
        sections: Mapping[str, Section],
        secrets: Mapping[str, tuple[str, Spec | None]],
        is_asked: Callable[[str], bool],
    ) -> None:
        """Fill `build_config`."""
        data = {
            key: base64.b64decode(file.get("Data", ""))
            for key, (_, file) in secrets.items()
            if file is not None and "Driver" not in file
        }
        pulled: dict[str, str] = {}
        builders: dict[str, list[str]] = {}  # the services that build an image, by its full name
        for name, section in sections.items():
            if section.get_raw("build") is None:
                continue
            full, image = f"{self._name}_{name}", section.get_string("image")
            variables = self._project.variables(section)
            is_open = image and not is_asked(full) and name not in self._always_built
            if is_open and (
                why := build_config.skip_build_reason(
                    section, variables, data, self._project.path_exists
                )
            ):
                pulled[name] = why
                continue
            self.builds[full] = build_config.parse_build(section, variables, data)
            for each in [image] if image else self._default_images(name):
                builders.setdefault(build_config.normalize_image_name(each), []).append(name)
        for name, section in sections.items():
            if f"{self._name}_{name}" in self.builds:
                continue
            image = section.get_string("image")
            if others := builders.get(build_config.normalize_image_name(image)):
                first, *rest = (self.builds[f"{self._name}_{other}"] for other in others)
                if any(build != first for build in rest):
                    who = " and ".join(others)
                    section.add_error(
                        "image", f"{who} build {image} differently; give each its own name"
                    )
                self.builds[f"{self._name}_{name}"] = first
            elif name in pulled:
                self._note_skipped_build(section, pulled[name])

    def _note_skipped_build(self, service: Section, reason: str) -> None:
        image = service.get_string("image")
        note = (
            f"is not built without --build, as {reason}; nodes get {image}, whatever your "
            "sources are"
        )
        # A published image needs no note unless the checkout has sources for it.
        if "/" not in image or build_config.has_dockerfile(service, self._project.path_exists):
            service.add_note("build", note, is_urgent=True)
        else:
            service.add_verbose_note("build", note)

    def _default_images(self, service: str) -> set[str]:
        """Return the names that versions of Compose give to a build without `image`."""
        projects = {self._name, self._top.get_string("name") or self._name}
        return {f"{project}{joint}{service}" for project in projects for joint in "-_"}

    def _real_name(self, key: str, section: Section) -> str:
        """Return the name of an object in the cluster."""
        named = section.get_string("name")
        external = section.get_raw("external")
        if isinstance(external, dict):  # older compose files write the name under `external`
            return str(external.get("name") or key)
        return named or (key if _is_external(section) else f"{self._name}_{key}")

    def _network_name(self, key: str, section: Section) -> str:
        return self._real_name(key, section).replace(".", "-")  # it is one label of DNS names

    def _service(
        self,
        name: str,
        section: Section,
        depends_on: Mapping[str, str],
        files: Mapping[str, Mapping[str, tuple[str, Spec | None]]],
    ) -> Spec:
        for link in section.get_strings("links"):
            other, _, alias = link.partition(":")
            if alias and alias not in self._aliases.get(other.replace(".", "-"), ()):
                why = "is left out: give the service that name by networks: aliases:"
                section.add_note("links", f"{link} {why}")
        host = section.get_string("hostname")
        if host and "{{" not in host and host not in self._aliases.get(name, ()):
            why = f"other services find it as {host} only if that is under networks: aliases:"
            section.add_verbose_note("hostname", why)
        full = f"{self._name}_{name}"
        spec = service_spec.convert_service(
            section,
            full,
            self._attachments(name, section),
            depends_on,
            env=self._env(section),
            mounts=convert_mounts(section, self._volumes),
            files={
                kind.capitalize(): _references(section, kind, files[kind])
                for kind in ("secrets", "configs")
            },
        )
        if container_name := self._external_container_name(section):
            spec.setdefault("Labels", {})[CONTAINER_NAME] = container_name
        if full in self.builds:
            template = spec.setdefault("TaskTemplate", {})
            template.setdefault("ContainerSpec", {})["Image"] = build_config.placeholder_image(full)
        return spec

    def _external_container_name(self, section: Section) -> str:
        """Return the `container_name` of a service that has an external network, or ""."""
        unchecked = self._unchecked.get(str(section.keys[-1]), section)  # reports no error twice
        keys = unchecked.sections("networks") or ("default",)
        networks = (self._networks[key] for key in keys if key in self._networks)
        return unchecked.get_string("container_name") if any(map(_is_external, networks)) else ""

    def _env(self, section: Section) -> list[str]:
        """Return the variables of `env_file` and `environment`. Later variables have priority."""
        present = self._project.variables(section)
        own = section.get_nullable_mapping("environment")
        outside = {name: value for name, value in own.items() if value is not None} | {**present}
        found: dict[str, str] = {}
        for item, keys in section.list_items("env_file"):
            file = Section(
                {"path": item} if isinstance(item, str) else item, keys, section.problems
            )
            path, required = Path(file.get_string("path")), file.get_bool("required")
            is_raw = file.get_choice("format", ("raw",))
            file.report_unknown_keys()
            if required is False and self._project.env_store.ignores_optional(path):
                continue
            try:
                name = display_path(path, self._project.directory)
                store, read = self._project.env_store, self._project.read_file
                lines, text = store.read(read, path, name, is_raw=bool(is_raw))
                if not self._project.is_on_disk:
                    lines = store.lines_for(str(section.keys[1]), store.file_key(path))
                if is_raw:
                    found |= evaluate_env(lines, present, section.problems)
                    continue
                values = evaluate_env(lines, outside, section.problems, found)
                self._compare(text, values, keys)
                found |= values
            except Invalid as error:
                if required is not False or not isinstance(error.__cause__, FileNotFoundError):
                    section.problems.add(keys, str(error) + unset_variable_hint(item))
        return service_spec.convert_environment(section, {**found, **own}, present)

    def _compare(self, text: str, values: Mapping[str, str], keys: Keys) -> None:
        """Add a note about env file variables that `docker stack deploy` would set differently."""
        raw = env_files.parse_raw(text, {})
        if names := [name for name, value in values.items() if raw.get(name, value) != value]:
            shown = ", ".join(names[:_LISTED_NAMES_MAX]) + (
                ", …" if len(names) > _LISTED_NAMES_MAX else ""
            )
            why = "quotes, $ and comments are read as compose does"
            other = "`docker stack deploy` passes everything after =, as format: raw does"
            self._project.problems.add_verbose_note(keys, f"{shown}: {why}; {other}")

    def _attachments(self, name: str, section: Section) -> list[Spec]:
        """Return the networks of a service, with its aliases on each network."""
        # Sidecars lose these networks in shared_networks.py.
        mode = "" if network_owner(section) else section.get_string("network_mode")
        if mode and section.get_raw("networks") is not None:
            section.add_note("network_mode", f"{mode} is left out: the service has networks")
        elif mode in _NODE_NETWORKS[:2]:
            why = f"is {mode}, as with compose; `docker stack deploy` would use network default"
            section.add_verbose_note("network_mode", why)
            return [{"Target": mode}]
        elif mode and mode != "none":  # for that, see no_network.py
            section.add_note(
                "network_mode", f"{mode} is left out: the service is on network default"
            )
        attachments = section.sections("networks") or {"default": Section({}, (), section.problems)}
        container_name = section.get_string("container_name") or name
        found: list[Spec] = []
        for key, requested in attachments.items():
            requested.note_ignored_keys(_IGNORED_KEYS)
            aliases, options = (
                requested.get_strings("aliases"),
                requested.get_mapping("driver_opts"),
            )
            requested.report_unknown_keys()
            if key != "default" and key not in self._networks:
                requested.problems.add(
                    requested.keys,
                    f"network {key or '(empty)'} is not defined: add it under networks:",
                )
                continue
            self._used[key] = None
            network = self._networks.get(key, Section({}, (), section.problems))
            target = self._network_name(key, network)
            if target in _NODE_NETWORKS:
                found.append({"Target": target})
                continue
            # On a shared network, the leader decides who gets the name in CONTAINER_NAME.
            names = [name] if _is_external(network) else [name, container_name]
            attachment = {"Target": target, "Aliases": list(dict.fromkeys([*names, *aliases]))}
            found.append(attachment | ({"DriverOpts": options} if options else {}))
        return found

    def _network(self, key: str) -> Spec | None:
        """Return the spec of a network to create; None for an external network."""
        section = self._networks.get(key, Section({}, (), self._project.problems))
        name = self._network_name(key, section)
        if _is_external(section):
            _leave_out(section)
            _note_ignored_encryption(section, name)
            section.report_unknown_keys()
            return None
        if section.get_string("driver") not in ("", "overlay", "bridge"):
            section.add_error(
                "driver", f"{section.get_string('driver')!r} is not supported: {_REMEDY_DRIVER}"
            )
        plan = section.section("ipam")
        ranges = []
        for item, keys in plan.list_items("config"):
            one = Section(item, keys, section.problems)
            fields = {
                "Subnet": one.get_string("subnet"),
                "Gateway": one.get_string("gateway"),
                "IPRange": one.get_string("ip_range"),
                "AuxiliaryAddresses": one.get_mapping("aux_addresses"),
            }
            one.report_unknown_keys()
            if ":" in one.get_string("subnet") and not section.get_bool("enable_ipv6"):
                one.add_verbose_note("subnet", "is left out; to use it, write enable_ipv6: true")
            else:
                ranges.append(drop_empty_values(fields))
        ipam = {
            "Driver": plan.get_string("driver"),
            "Options": plan.get_mapping("options"),
            "Config": ranges,
        }
        plan.report_unknown_keys()
        spec = {
            "Name": name,
            "Driver": "overlay",
            "Labels": section.get_mapping("labels"),
            "Internal": section.get_bool("internal"),
            "Attachable": section.get_bool("attachable"),
            "Options": _overlay_options(section),
            "EnableIPv4": section.get_bool("enable_ipv4"),
            "EnableIPv6": section.get_bool("enable_ipv6"),
            "IPAM": drop_empty_values(ipam),
        }
        section.report_unknown_keys()
        return drop_empty_values(spec)

    def _files(self, kind: str, unread: Collection[str]) -> dict[str, tuple[str, Spec | None]]:
        """Return secrets or configs by key: the name in the cluster, and the spec to create.

        The spec is None for external secrets and configs, and has no data for those in `unread`.
        """
        found: dict[str, tuple[str, Spec | None]] = {}
        unneeded = _unneeded(self._project, self._services.key_names(), kind)
        for key, section in self._top.sections(kind).items():
            if key in unneeded:
                continue
            name = self._real_name(key, section)
            if _is_external(section):
                _leave_out(section)
                section.report_unknown_keys()
                found[key] = (name, None)
                continue
            if key in unread:
                found[key] = (name, {"Name": name})
                continue
            driver = ""
            if kind == "secrets":
                driver = section.get_string("driver")
                if section.has_value("driver_opts"):
                    section.add_error("driver_opts", "is not supported; the driver gets the labels")
            templating = section.get_string("template_driver")
            spec = {
                "Name": name,
                "Labels": section.get_mapping("labels"),
                "Data": base64.b64encode(self._data(kind, section, driver)).decode(),
                "Driver": {"Name": driver} if driver else None,
                "Templating": {"Name": templating} if templating else None,
            }
            section.report_unknown_keys()
            found[key] = (name, drop_empty_values(spec))
        return found

    def _data(self, kind: str, section: Section, driver: str) -> bytes:
        """Return the data of a secret or config, or nothing if a `driver` provides it."""
        sources: dict[str, Callable[[str], bytes]] = {
            "file": lambda text: self._project.read_file(Path(text)),
            "environment": lambda text: self._project.variables(section)[text].encode(),
        }
        if kind == "configs":
            sources["content"] = str.encode
        given = [name for name in sources if section.get_raw(name) is not None]
        if driver:
            for name in given:
                section.add_error(name, f"driver {driver} has the data; remove one of the two")
            return b""
        if len(given) != 1:
            self._project.problems.add(section.keys, f"give one of {', '.join(sources)}, external")
            return b""
        value = section.get_string(given[0])
        try:
            data = sources[given[0]](value)
        except OSError as error:
            section.add_error(given[0], f"{value}: {error.strerror}")
        except KeyError:
            section.add_error(given[0], f"variable {value} is not set")
        else:
            most = SECRET_BYTES_MAX if kind == "secrets" else CONFIG_BYTES_MAX
            if len(data) <= most:
                return data
            why = f"is larger than {most} bytes, the limit for {kind}"
            section.add_error(given[0], f"{why}; put large files into an image or a volume")
        return b""


def _overlay_options(network: Section) -> dict[str, str]:
    """Return the options of a network, without those that only a bridge has."""
    options = network.get_mapping("driver_opts")
    for name in [name for name in options if name.startswith(_BRIDGE_OPTIONS)]:
        value = options.pop(name).lower()
        default, remedy = _BRIDGE_LIMITS.get(name, (value, ""))
        if value in (default, "1"):
            network.add_verbose_note(
                "driver_opts", f"{name} is left out: the network is an overlay"
            )
        else:
            network.add_error("driver_opts", f"{name} is not supported; {remedy}")
    return options


def _unneeded(project: Project, active: Iterable[str], kind: str) -> set[str]:
    """Return the keys of the secrets or configs of other profiles that are not deployed."""
    top = Section(project.tree, (), ComposeProblems())
    if not top.section(kind).key_names():
        return set()
    every = top.sections("services")
    others = _sources(every.values(), kind) - _sources([every[name] for name in active], kind)
    for_builds = _build_secrets(every.values()) if kind == "secrets" else set()
    return {
        key
        for key, section in top.sections(kind).items()
        if key in others and (key in for_builds or _lacks_data(project, section))
    }


def _lacks_data(project: Project, section: Section) -> bool:
    """Whether the file or variable of a secret or config is missing."""
    if "file" in section:
        return not project.path_exists(Path(section.get_string("file")))
    variables = project.variables(section)
    return "environment" in section and section.get_string("environment") not in variables


def _build_secrets(sections: Iterable[Section]) -> set[str]:
    """Return the keys of the secrets under `build` of these services, built or not."""
    return {
        key for section in sections for key in build_config.build_secret_names(section).values()
    }


def _build_only_secrets(sections: Collection[Section]) -> set[str]:
    """Return the keys of the secrets that these services name under `build`, and nowhere else."""
    return _build_secrets(sections) - _task_sources(sections, "secrets")


def _sources(sections: Collection[Section], kind: str) -> set[str]:
    """Return the keys of the secrets or configs that these services or their builds name."""
    for_builds = _build_secrets(sections) if kind == "secrets" else set()
    return _task_sources(sections, kind) | for_builds


def _task_sources(sections: Collection[Section], kind: str) -> set[str]:
    return {
        str(item.get("source") if isinstance(item, dict) else item)
        for section in sections
        for item, _ in section.list_items(kind)
    }


def _is_always_built(service: object) -> bool:
    return (
        isinstance(service, dict)
        and service.get("build") is not None
        and service.get("pull_policy") == "build"
    )


def _is_external(section: Section) -> bool:
    """Whether the object is marked as `external`, so that the stack uses an existing object."""
    return isinstance(section.get_raw("external"), dict) or bool(section.get_bool("external"))


def _without_effect(section: Section) -> list[str]:
    """Return the keys that have no effect because the object is external."""
    return [
        name
        for name in section.key_names()
        if name not in ("external", "name")
        and not name.startswith("x-")
        and section.get_raw(name) is not None
    ]


def _note_misspelt_extension(top: Section) -> None:
    for key in top.key_names():
        if key != "x-shoal" and key.lower() == "x-shoal":
            top.add_note(key, "is ignored; did you mean x-shoal?", is_urgent=True)


def _leave_out(section: Section) -> None:
    """Add a note for each key that has no effect because the object is external."""
    for name in _without_effect(section):
        section.add_verbose_note(name, "is left out: it has no effect on an external object")


def _note_ignored_encryption(network: Section, name: str) -> None:
    options = network.get_raw("driver_opts")
    if isinstance(options, dict) and "encrypted" in options:
        note = f"encrypted has no effect on an external network; see: shoal network inspect {name}"
        network.add_note("driver_opts", note, is_urgent=True)


def _volume(section: Section, name: str, stack: str) -> Spec:
    """Return the fields of a mount that come from a named volume.

    A volume that is not external gets a label with the stack's name, so that it can be found after
    the stack is removed.
    """
    own = {extension_labels.STACK: stack}
    if _is_external(section):
        own = {}
        for given in _without_effect(section):
            section.add_error(given, "has no effect on an external volume; remove one of the two")
    options = {"Labels": section.get_mapping("labels") | own}
    driver = {"Name": section.get_string("driver"), "Options": section.get_mapping("driver_opts")}
    section.report_unknown_keys()
    return drop_empty_values(
        {
            "Source": name,
            "VolumeOptions": drop_empty_values(
                options | {"DriverConfig": drop_empty_values(driver)}
            ),
        }
    )


def _references(
    section: Section, kind: str, files: Mapping[str, tuple[str, Spec | None]]
) -> list[Spec]:
    """Return the secrets or configs that a service uses. Managers find them by name."""
    title = kind[:-1].capitalize()
    found = []
    for item, keys in section.list_items(kind):
        one = Section({"source": item} if isinstance(item, str) else item, keys, section.problems)
        source, mode = one.get_string("source"), one.get_file_mode("mode")
        file = {
            "Name": one.get_string("target") or source,
            "UID": one.get_string("uid") or "0",
            "GID": one.get_string("gid") or "0",
            "Mode": 0o444 if mode is None else mode,
        }
        one.report_unknown_keys()
        if source not in files:
            why = f"{source or '(empty)'} is not defined: add it under {kind}:"
            section.problems.add(keys, why + unset_variable_hint(item))
            continue
        found.append({f"{title}ID": "", f"{title}Name": files[source][0], "File": file})
    return found
