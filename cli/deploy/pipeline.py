"""Makes the spec of a stack from its project and from what is deployed.

The project is either a checkout (`checkout.py`), or a text with the stack's stored variables
(`stored_project.py`). The steps are the same, so a plan cannot differ from its deployment.
"""

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from cli.client.client import Client
from cli.client.deployed_stack import translate_compose_keys
from cli.deploy import (
    build_settings,
    committed_env_files,
    deployed_files,
    preflight,
    stack_size,
    untrusted_values,
)
from cli.deploy.pull_policies import Policy, read_pull_policies
from cli.flags.resolve_image import reuse_deployed_image
from cli.project_paths.conflict_choices import apply_conflict_choices
from cli.project_paths.volume_renames import apply_volume_renames
from common.compose import stack_spec
from common.compose.build_config import BuildConfig
from common.compose.container_spec import Spec
from common.compose.project import Project
from common.compose.stack_labels import GAINED_LABELS, GAINED_LABELS_RELEASE, PATHS
from common.compose.swarm_ignored_keys import DeployedStack
from common.compose.variable_usage import collect_stack_inputs, stored_source
from common.errors import Invalid
from common.model.base import to_builtins
from common.model.extension_labels import DEVICES
from common.model.stack_inputs import ContentOptions
from common.release_versions import FIRST, is_older

if TYPE_CHECKING:
    from cli.project_paths.resolve_mounts import ResolvedPath

_OVERRULED_RELEASE = "0.8.0"  # earlier leaders refuse `StackInputs.overruled`


class Choices(NamedTuple):
    """The options that change what a project becomes."""

    content: ContentOptions | None = None  # None: as the stack has them
    docker_socket: str = ""
    path_flags: tuple[str, ...] = ()
    keep_files: bool = False
    volume_renames: tuple[str, ...] = ()
    conflict_choices: tuple[str, ...] = ()
    prebuilt: Collection[str] | None = None  # for a promotion: the services with built images


class PreparedStack(NamedTuple):
    """A stack whose images are not yet looked up or built."""

    spec: Spec
    builds: dict[str, BuildConfig]
    paths: list["ResolvedPath"]
    lines: list[str]  # what it takes over from the deployed stack
    pull_policies: dict[str, Policy]

    @property
    def pulled(self) -> list[Spec]:
        return [service for service in self.spec["Services"] if service["Name"] not in self.builds]


def prepare_stack(
    client: Client | None, project: Project, deployed: DeployedStack, choices: Choices
) -> PreparedStack:
    """Return `project` as a stack for the managers' API. Raises Invalid and CliError.

    Notes are added to `project.problems`. Without `client`, the stack is new.
    """
    content = choices.content or ContentOptions()
    profiles = content.profiles or project.profiles
    stack_size.check_service_count(project, profiles)
    lines: list[str] = []
    if project.is_on_disk:
        with untrusted_values.checked(client, project):
            spec, builds = stack_spec.convert_stack_and_builds(
                project,
                project.name,
                profiles,
                build_all=content.build_all,
                built=choices.prebuilt or (),
                defer_unsupported=True,
                reads_build_secrets=choices.prebuilt is None,
            )
    else:
        spec, builds, lines = deployed_files.stack_with_deployed_files(project, deployed)
    if is_older(deployed.release or FIRST, GAINED_LABELS_RELEASE):
        for service in spec["Services"]:  # an older leader would only see a change in the label
            for label in GAINED_LABELS:
                service.get("Labels", {}).pop(label, None)
    spec["Source"] = stored_source(project, profiles)
    if _stores_variables(project):
        spec["Inputs"] = _inputs(project, profiles, builds, deployed, choices)
    translate_compose_keys(client, spec, project, deployed, choices.docker_socket)
    deployed, renames = apply_volume_renames(
        client, project, spec, deployed, choices.volume_renames
    )
    paths = _resolve_paths(client, project, spec, deployed, choices)
    reports_checkout = project.is_on_disk and deployed.checks_losses  # older leaders refuse that
    if reports_checkout and (committed := list(committed_env_files.find(project.env_store))):
        checkout = spec.setdefault("Checkout", {})
        checkout["Tracked"] = [*checkout.get("Tracked", ()), *committed]
    apply_conflict_choices(spec, deployed, choices.conflict_choices)
    return PreparedStack(spec, builds, paths, [*lines, *renames], read_pull_policies(project))


def keep_built_images(stack: PreparedStack, deployed: DeployedStack) -> None:
    """Give the services with a build the images of the last deployment. Raises Invalid."""
    specs = deployed.latest_specs
    for service in stack.spec["Services"]:
        name = service["Name"]
        if name not in stack.builds:
            continue
        if name not in specs:
            raise Invalid(f"{name} was removed, and has to be built; use: shoal stack deploy")
        reuse_deployed_image(service, specs[name])


def _stores_variables(project: Project) -> bool:
    if project.is_on_disk:
        return True
    stored = project.env_store.inputs
    return stored is not None and stored.template is not None


def _inputs(
    project: Project,
    profiles: Collection[str],
    builds: Mapping[str, BuildConfig],
    deployed: DeployedStack,
    choices: Choices,
) -> Spec:
    inputs = collect_stack_inputs(
        project, profiles, builds, choices.content, with_origins=deployed.checks_losses
    )
    if project.is_on_disk and not is_older(deployed.release or FIRST, build_settings.RELEASE):
        inputs = replace(
            inputs,
            build_digests=build_settings.digests(project.name, builds),
            build_variables=build_settings.given_variables(project, builds),
        )
    if project.is_on_disk and not is_older(deployed.release or FIRST, _OVERRULED_RELEASE):
        inputs = replace(inputs, overruled=project.env_store.overruled)
    return dict(to_builtins(inputs))


def _uses_host_paths(stack: Spec) -> bool:
    """Whether a service has a bind mount or a device."""
    specs = stack["Services"]
    return any(DEVICES in spec.get("Labels", ()) for spec in specs) or any(
        mount.get("Type") == "bind"
        for spec in specs
        for mount in spec["TaskTemplate"]["ContainerSpec"].get("Mounts", ())
    )


def _resolve_paths(
    client: Client | None, project: Project, spec: Spec, deployed: DeployedStack, choices: Choices
) -> list["ResolvedPath"]:
    """Raise Invalid with the problems of the files and paths, and those of the cluster."""
    paths: list[ResolvedPath] = []
    has_choices = choices.path_flags or "x-shoal" in project.tree
    if has_choices or PATHS in deployed.labels or _uses_host_paths(spec):
        # Imported here, as it takes long.
        from cli.project_paths.resolve_mounts import resolve_relative_mounts

        paths = resolve_relative_mounts(
            client,
            project,
            spec,
            choices.path_flags,
            deployed=deployed,
            keep_files=choices.keep_files,
        )
    try:
        project.problems.raise_if_any()
    except Invalid as error:
        if client is None or not project.is_on_disk:
            raise
        others = preflight.fetch_problems(client, spec)
        raise Invalid("\nError: ".join([str(error), *others])) from error
    return paths
