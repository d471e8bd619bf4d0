"""Makes the spec of a deployed stack with other variables, and with no other change."""

from collections.abc import Collection

from msgspec.structs import replace

from cli.client.client import Client
from cli.deploy import pipeline
from cli.deploy.spec_patch import patch_service
from cli.deploy.stack_images import pin_stack_images
from cli.deploy.stored_project import load_stored_project
from cli.flags.resolve_image import reuse_deployed_image
from cli.output import format as fmt
from common.compose.container_spec import Spec
from common.compose.interpolation import variable_names
from common.compose.swarm_ignored_keys import DeployedStack, container_spec
from common.model.stack_inputs import PROJECT, EnvFile, StackInputs


def with_variables(
    client: Client,
    name: str,
    deployed: DeployedStack,
    inputs: StackInputs,
    *,
    named: Collection[str] = (),
    resolve_image: str | None,
) -> Spec:
    """Return the stack `deployed` with `inputs`. Raises CliError and Invalid.

    `named` are the variables that the user has set. Without `resolve_image`, all images stay.
    """
    before = _render(client, name, deployed, deployed.inputs).spec
    prepared = _render(client, name, deployed, inputs)
    after = prepared.spec
    earlier = {service["Name"]: service for service in before["Services"]}
    with_named_image = _services_with_image_from(named, name, deployed)
    services = []
    with_other_image = []
    for wanted in after["Services"]:
        current = deployed.latest_specs.get(wanted["Name"])
        if current is None:  # somebody has removed it
            continue
        old = earlier.get(wanted["Name"], wanted)
        if wanted["Name"] in with_named_image:  # a rollback may have brought another one
            container_spec(old)["Image"] = container_spec(current)["Image"].partition("@")[0]
        service = patch_service(current, old, wanted, named)
        services.append(service)
        if container_spec(old)["Image"] == container_spec(wanted)["Image"]:
            continue
        if resolve_image is None:
            reuse_deployed_image(service, current)
        else:
            (service["TaskTemplate"].get("Placement") or {}).pop("Platforms", None)
            with_other_image.append(service)
    images = pin_stack_images(
        client,
        with_other_image,
        deployed,
        resolve_image or "never",
        prepared.pull_policies,
    )
    fmt.show_warnings({"Warnings": [*images.warnings, *images.notes]})
    spec = after | {"Services": services}
    for kind in ("Secrets", "Configs"):
        _keep_unchanged(spec, before, kind)
    return spec


def todays_variables(earlier: StackInputs, today: StackInputs) -> StackInputs:
    """Return the inputs of an earlier release with today's values, and its own for other names."""
    files = {file.path: file.variables for file in earlier.files}
    pins = [line for file in today.files for line in file.variables if line.is_pinned]
    for file in today.files:
        names = {line.name for line in file.variables}
        others = (line for line in files.get(file.path, ()) if line.name not in names)
        files[file.path] = (*file.variables, *others)
    for path in files.keys() - {file.path for file in today.files}:  # since renamed, or removed
        pinned = {pin.name: pin for pin in pins}
        files[path] = tuple(pinned.get(line.name, line) for line in files[path])
    set_names = {line.name for line in files.get(PROJECT, ()) if line.is_pinned}
    shell = {name: value for name, value in earlier.shell.items() if name not in set_names}
    return replace(
        earlier,
        files=tuple(EnvFile(path=path, variables=files[path]) for path in sorted(files)),
        shell=shell,
        held=(
            *(line for line in earlier.held if line.name in shell),
            *(line for line in today.held if line.name not in shell),
        ),
        untrusted=tuple(sorted({*earlier.untrusted, *today.untrusted})),
    )


def _services_with_image_from(
    variables: Collection[str], stack: str, deployed: DeployedStack
) -> set[str]:
    project = load_stored_project(stack, deployed.template, deployed.inputs)
    return {
        f"{stack}_{keys[1]}"
        for keys, text in project.origins
        if keys[0] == "services" and keys[2:] == ("image",)
        if not variable_names(text).isdisjoint(variables)
    }


def _render(
    client: Client, name: str, deployed: DeployedStack, inputs: StackInputs | None
) -> pipeline.PreparedStack:
    project = load_stored_project(name, deployed.template, inputs)
    return pipeline.prepare_stack(client, project, deployed, pipeline.Choices())


def _keep_unchanged(spec: Spec, before: Spec, kind: str) -> None:
    """Let the secrets or configs that no changed variable fills keep their deployed data."""
    kept = list(spec.get(f"Kept{kind}", ()))
    for file in spec[kind]:
        if file in before[kind] and file.get("Data"):
            del file["Data"]
            kept.append(file["Name"])
    if kept:
        spec[f"Kept{kind}"] = kept
