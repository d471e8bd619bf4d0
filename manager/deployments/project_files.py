"""Completes a stack with the deployed files that stay, and names those that go.

Only the leader has both the deployed and the sent archive of a path. `file_merge` compares them.
"""

import contextlib
import hashlib
import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from common.compose import stack_labels
from common.compose.stack_labels import MountDecision
from common.errors import Conflict, Invalid
from common.model import project_mounts
from common.model.caller_context import current_caller, non_admin_caller
from common.model.deployment import SUCCEEDED, Loss
from common.model.extension_labels import STACK
from common.model.project_mounts import ARCHIVES, FILES_MAX, PARTS_MAX, ProjectFile, ProjectMount
from common.model.secret import Secret, SecretSpec
from common.model.service import Service, ServiceSpec
from common.model.stack import FileOrigins, SentForms, Stack, StackSpec
from common.model.task import FileTarget, SecretReference
from manager.deployments import (
    contents,
    file_conflicts,
    file_merge,
    history,
    renamed_paths,
    returning_stacks,
)
from manager.deployments.file_merge import FileMerge, Files, MergedPath, PathChange, Sender
from manager.queries.stacks import stack_objects
from manager.store.view import View

_CHECKOUTS_MAX = 10  # whose forms are remembered


class _Deployed(NamedTuple):
    """What a stack has before a deployment. `files` and `removed` are by mounted path."""

    services: Mapping[str, ServiceSpec]
    files: Mapping[str, Files]
    removed: Mapping[str, set[str]]
    decisions: Mapping[str, MountDecision]
    origins: FileOrigins
    last_owner: str  # who has last sent files
    declined: Collection[str]  # files that a conflict keeps out of their volume
    former: Mapping[str, Files]  # see `PathChange.former`


def complete(
    view: View, spec: StackSpec, accepted: Collection[str], *, is_rollback: bool
) -> tuple[StackSpec, list[Loss]]:
    """Return `spec` as it is deployed, and its losses.

    Of those that can be avoided, it has only the `accepted`.
    Raises Invalid if a path would have too many files.
    """
    mounts = _mounts_by_path(spec.services)
    if not mounts:
        return replace(spec, checkout=None, file_origins=None), []
    deployed = _with_renamed_paths(_read_deployed(view, spec.name), spec, mounts)
    if not is_rollback:
        deployed = _with_former_files(view, deployed, spec, mounts)
    changes = _changes(spec, mounts, deployed)
    if is_rollback:
        merged = {change.path: _roll_back(change, deployed) for change in changes}
        origins = _origins_after_rollback(spec.file_origins or FileOrigins(), deployed.origins)
    else:
        merged, origins = _merge(spec, changes, deployed, set(accepted))
    for change in changes:
        if merged[change.path].files != change.sent:
            spec = _with_archive(spec, mounts[change.path], merged[change.path].files)
    files = {path: deployed.files.get(path, {}) for path in mounts}
    files |= {path: result.files for path, result in merged.items()}
    removed = {path: _removed(path, files[path], merged.get(path), deployed) for path in mounts}
    services = (_with_removed(service, removed) for service in spec.services)
    absent = returning_stacks.absent_services(view, spec.name).keys()
    if spec.left_out is not None or absent - {service.name for service in spec.services}:
        files = {**deployed.files, **files}  # those of the other services keep their origins
    spec = replace(
        spec,
        services=tuple(_in_deployed_order(service, deployed) for service in services),
        checkout=None,
        file_origins=_origins_to_store(origins, files.values()),
    )
    losses = {loss.id: loss for result in merged.values() for loss in result.losses}
    return spec, sorted(losses.values(), key=lambda loss: loss.subject)


def changed_volume_files(view: View, spec: StackSpec) -> dict[str, set[str]]:
    """Return for each path in a volume the files within it that the completed `spec` changes.

    A path that `spec` does not mount can lie around or within one that it mounts.
    """
    deployed = _read_deployed(view, spec.name)
    decisions = _decisions(spec.labels)
    by_volume: dict[str, set[str]] = {}
    for change in _changes(spec, _mounts_by_path(spec.services), deployed):
        if change.is_volume and change.path in decisions:
            by_volume.setdefault(decisions[change.path].source, set()).update(
                name
                for name in {*change.sent, *change.deployed}
                if change.sent.get(name) != change.deployed.get(name)
            )
    return {
        path: {name for name in by_volume[entry.source] if project_mounts.is_within(name, path)}
        for path, entry in deployed.decisions.items()
        if entry.source in by_volume
    }


def last_file_names(view: View, stack: str, path: str, labels: Mapping[str, str]) -> list[str]:
    """Return the names within `path` of the files that it was last deployed with."""
    files = _last_files(view, stack, path, _decisions(labels).get(path))
    return sorted(_inner_name(path, name) for name in files)


def _mounts(service: ServiceSpec) -> tuple[ProjectMount, ...]:
    return project_mounts.from_spec(service.task_template.container_spec)


def _mounts_by_path(services: Iterable[ServiceSpec]) -> dict[str, ProjectMount]:
    """Return one mount for each path. All mounts of a path have the same archive."""
    return {
        mount.source: mount for service in services for mount in _mounts(service) if mount.source
    }


def _read_deployed(view: View, name: str) -> _Deployed:
    absent = returning_stacks.absent_services(view, name)
    services = [service.spec for service in absent.values()]
    services += [service.spec for service in stack_objects(view, name, Service)]
    for last in history.list_deployments(view, name)[:1]:
        if last.state != SUCCEEDED:  # its secrets are stored, but perhaps not all its services
            services += contents.unpack(last).stack.services
    secrets = {secret.spec.name: secret.spec.data for secret in stack_objects(view, name, Secret)}
    secrets |= returning_stacks.absent_secrets(view, absent)
    files = {}
    for path, mount in _mounts_by_path(services).items():
        if (archive := _unpack(mount, secrets)) is not None:
            files[path] = archive
    removed: dict[str, set[str]] = {}
    for service in services:
        for mount in _mounts(service):
            removed.setdefault(mount.source, set()).update(mount.removed)
    stack = next(iter(view.find(Stack, name=name)), None)
    decisions = _decisions(stack.spec.labels) if stack is not None else {}
    origins = stack.file_origins if stack is not None else None
    last_owner = _last_owner(view, name)
    return _Deployed(
        services={service.name: service for service in services},
        files=files,
        removed=removed,
        decisions=decisions,
        origins=origins or _origins_of_0_5_0(decisions, files, last_owner),
        last_owner=last_owner,
        declined=file_conflicts.declined_files(view, name),
        former={},
    )


def _last_owner(view: View, stack: str) -> str:
    for last in itertools.islice(history.from_checkouts(history.list_deployments(view, stack)), 1):
        inputs = contents.unpack(last).stack.inputs
        directory = inputs.directory if inputs is not None else ""
        return _identify(last.by, directory, is_role=last.limited_to is not None).owner
    return ""


def _with_renamed_paths(deployed: _Deployed, spec: StackSpec, paths: Collection[str]) -> _Deployed:
    """Return `deployed` as if a path with the volume of an earlier one had its files, too."""
    after = {path: entry for path, entry in _decisions(spec.labels).items() if path in paths}
    renamed = renamed_paths.new_file_names(deployed.files, deployed.decisions, after)
    by_name = {name: file for archive in deployed.files.values() for name, file in archive.items()}
    files = dict(deployed.files)
    origins = deployed.origins
    for path, names in renamed.items():
        files[path] = {new: by_name[old] for old, new in names.items()}
        origins = _with_new_names(origins, names)
    return deployed._replace(files=files, origins=origins)


def _with_new_names(origins: FileOrigins, names: Mapping[str, str]) -> FileOrigins:
    """Return `origins` in which each new name has that of its old one."""
    in_git = set(origins.in_git)
    inherited = set(origins.inherited)
    senders = dict(origins.senders)
    in_git |= {new for old, new in names.items() if old in in_git}
    inherited |= {new for old, new in names.items() if old in inherited}
    senders |= {new: senders[old] for old, new in names.items() if old in senders}
    return replace(origins, in_git=tuple(in_git), inherited=tuple(inherited), senders=senders)


def _with_former_files(
    view: View, deployed: _Deployed, spec: StackSpec, mounts: Mapping[str, ProjectMount]
) -> _Deployed:
    """Return `deployed` with the files to which a path is compared that is mounted again."""
    dropped = {
        mount.target: mount.source
        for service in deployed.services.values()
        for mount in _mounts(service)
        if mount.source in deployed.files and mount.source not in mounts
    }
    decisions = _decisions(spec.labels)
    former = {}
    origins = deployed.origins
    for path, mount in mounts.items():
        if path not in deployed.decisions or path in deployed.files:
            continue
        files = dict(_last_files(view, spec.name, path, decisions.get(path)))
        if replaced := dropped.get(mount.target):
            archive = deployed.files[replaced]
            names = {old: _full_name(path, _inner_name(replaced, old)) for old in archive}
            files |= {new: archive[old] for old, new in names.items()}
            origins = _with_new_names(origins, names)
        former[path] = files
    return deployed._replace(former=former, origins=origins)


def _last_files(view: View, stack: str, path: str, now: MountDecision | None) -> Files:
    """Return what `path` had when it was last mounted, if that was with the same storage."""
    for past in history.list_readable(view, stack):
        spec = contents.unpack(past).stack
        mount = _mounts_by_path(spec.services).get(path)
        if mount is None:
            continue
        then = _decisions(spec.labels).get(path)
        if then is None or now is None or (then.kind, then.source) != (now.kind, now.source):
            return {}
        try:
            secrets = contents.rollback_spec(view, past).secrets
        except Conflict:  # somebody has removed one
            return {}
        return _unpack(mount, {secret.name: secret.data for secret in secrets}) or {}
    return {}


def _decisions(labels: Mapping[str, str]) -> dict[str, MountDecision]:
    with contextlib.suppress(Invalid):  # any client can store any label
        return stack_labels.decode_mount_decisions(labels)
    return {}


def _origins_of_0_5_0(
    decisions: Mapping[str, MountDecision], files: Mapping[str, Files], owner: str
) -> FileOrigins:
    """Return what that release knew: git's history does not have the files that git ignored."""
    ignored = {f"{path}/{name}" for path, entry in decisions.items() for name in entry.ignored}
    names = sorted({name for archive in files.values() for name in archive})
    return FileOrigins(
        inherited=tuple(names),
        senders={name: owner for name in names if file_merge.is_within_any(name, ignored)},
    )


def _unpack(mount: ProjectMount, secrets: Mapping[str, bytes]) -> Files | None:
    """Return the files of a mount by their names in the project; None if there is no archive."""
    try:
        archive = project_mounts.unpack([secrets[name] for name in mount.secrets])
    except (KeyError, Invalid):
        return None
    return {_full_name(mount.source, file.path): replace(file, path="") for file in archive}


def _full_name(path: str, inner: str) -> str:
    return f"{path}/{inner}" if inner else path


def _inner_name(path: str, name: str) -> str:
    return name.removeprefix(path).removeprefix("/")


def _changes(
    spec: StackSpec, mounts: Mapping[str, ProjectMount], deployed: _Deployed
) -> list[PathChange]:
    """Return the paths whose files are sent. The others keep their archives."""
    secrets = {
        secret.name: secret.data for secret in spec.secrets if secret.name not in spec.kept_secrets
    }
    archives = {path: _unpack(mount, secrets) for path, mount in sorted(mounts.items())}
    kept = {path for path, archive in archives.items() if archive is None}
    decisions = _decisions(spec.labels)
    changes = []
    for path, sent in archives.items():
        if sent is None:
            continue
        before = deployed.decisions.get(path)
        after = decisions.get(path)
        inner_paths = _inner_paths(path, decisions, kept)
        change = PathChange(
            path=path,
            is_volume=mounts[path].kind == "volume",
            deployed=_deployed_files(path, inner_paths, deployed),
            sent=sent,
            former=deployed.former.get(path, {}),
            has_new_choice=bool(before and after and before.choice != after.choice),
            inner_paths=inner_paths,
            declined=deployed.declined,
        )
        changes.append(change)
    return changes


def _inner_paths(path: str, decisions: Mapping[str, MountDecision], kept: set[str]) -> set[str]:
    """Return the paths within `path` whose files are stored elsewhere, or are not sent."""
    outer = decisions.get(path)
    return {
        other
        for other, inner in decisions.items()
        if outer is not None and path in file_merge.ancestors(other)
        if other in kept or (inner.kind, inner.source) != (outer.kind, outer.source)
    }


def _deployed_files(path: str, inner_paths: Collection[str], deployed: _Deployed) -> Files:
    """Return the files of a path. A new one may have some from a path around or within it."""
    if path in deployed.files:
        return deployed.files[path]
    return {
        name: file
        for other, archive in deployed.files.items()
        if other not in inner_paths
        for name, file in archive.items()
        if file_merge.is_within_any(name, (path,)) and (name != path or file.data is not None)
    }


def _live_paths(spec: StackSpec, deployed: _Deployed) -> set[str]:
    """Return the paths that were deployed before, also under another name."""
    paths = {path for path, decision in deployed.decisions.items() if decision.kind != "bind"}
    volumes = {decision.source for decision in deployed.decisions.values()}
    for path, decision in _decisions(spec.labels).items():
        if decision.kind == "volume" and decision.source in volumes:
            paths.add(path)
    return paths | deployed.files.keys()


def _merge(
    spec: StackSpec, changes: Sequence[PathChange], deployed: _Deployed, accepted: Collection[str]
) -> tuple[dict[str, MergedPath], FileOrigins]:
    modes = spec.checkout.private_modes if spec.checkout is not None else {}
    changes = [file_merge.with_deployed_modes(change, modes) for change in changes]
    sender = _sender(spec)
    live_paths = _live_paths(spec, deployed)
    merge = FileMerge(
        spec.checkout, sender, deployed.origins, live_paths, last_owner=deployed.last_owner
    )
    merged = {change.path: merge.merge(change, accepted) for change in changes}
    origins = replace(deployed.origins, in_git=tuple(merge.in_git), senders=merge.senders)
    if spec.checkout is not None:
        origins = replace(
            origins,
            has_git=origins.has_git or bool(spec.checkout.paths_in_git),
            checkouts=_with_forms(origins.checkouts, sender.checkout, changes),
        )
    return merged, origins


def _sender(spec: StackSpec) -> Sender:
    caller = current_caller()
    return _identify(
        caller.name if caller is not None else "",
        spec.checkout.directory if spec.checkout is not None else "",
        is_role=non_admin_caller() is not None,
    )


def _identify(login: str, directory: str, *, is_role: bool) -> Sender:
    checkout = _digest(f"{login}\0{directory}")
    return Sender(checkout, _digest(login) if is_role else checkout, is_role)


def _digest(identity: str) -> str:
    return hashlib.sha256(identity.encode(errors="replace")).hexdigest()[:16]


def _with_forms(
    checkouts: Sequence[SentForms], sender: str, changes: Sequence[PathChange]
) -> tuple[SentForms, ...]:
    by_sender = {entry.sender: entry.forms for entry in checkouts}
    paths = {change.path for change in changes}
    forms = {
        name: form
        for name, form in by_sender.get(sender, {}).items()
        if not file_merge.is_within_any(name, paths)
    }
    for change in changes:
        forms |= {name: file_merge.describe_form(file) for name, file in change.sent.items()}
    by_sender[sender] = {name: form for name, form in forms.items() if form}
    entries = [SentForms(sender=key, forms=value) for key, value in by_sender.items()]
    return tuple(entries[-_CHECKOUTS_MAX:])


def _roll_back(change: PathChange, deployed: _Deployed) -> MergedPath:
    merged = file_merge.merge_rollback(change, set(deployed.origins.inherited))
    try:
        _pack(change.path, merged.files)
    except Invalid:  # no limit may stop a rollback; nodes keep what `removed` does not name
        return merged._replace(files=change.sent)
    return merged


def _origins_after_rollback(target: FileOrigins, current: FileOrigins) -> FileOrigins:
    in_git = {*target.in_git, *current.in_git} - target.senders.keys()
    senders = current.senders | target.senders
    return replace(
        target,
        has_git=target.has_git or current.has_git,
        inherited=(*target.inherited, *current.inherited),
        in_git=tuple(in_git),
        senders={name: sender for name, sender in senders.items() if name not in in_git},
    )


def _origins_to_store(origins: FileOrigins, archives: Iterable[Files]) -> FileOrigins:
    names = sorted({name for archive in archives for name in archive})
    in_git = set(origins.in_git)
    inherited = set(origins.inherited)
    return replace(
        origins,
        in_git=tuple(name for name in names if name in in_git),
        inherited=tuple(name for name in names if name in inherited),
        senders={name: origins.senders[name] for name in names if name in origins.senders},
    )


def _removed(
    path: str, files: Files, merged: MergedPath | None, deployed: _Deployed
) -> tuple[str, ...]:
    """Return what a volume has to lose. Earlier names stay: a node may not have seen them yet."""
    new = {_inner_name(path, name) for name in merged.removed} if merged is not None else set()
    earlier = deployed.removed.get(path, set()) - new
    present = {_inner_name(path, name) for name in files}
    names = [name for name in (*sorted(new), *sorted(earlier)) if name and name not in present]
    return tuple(sorted(names[:FILES_MAX]))


def _pack(path: str, files: Files) -> tuple[bytes, ...]:
    """Return the parts of an archive. Raises Invalid."""
    archive: list[ProjectFile] = [
        replace(file, path=_inner_name(path, name)) for name, file in files.items()
    ]
    remedy = "deploy once from a checkout without the deployed files that are no longer needed"
    try:
        parts = project_mounts.pack(archive)
    except Invalid as error:
        raise Invalid(f"{path[:200]}, with the files that stay: {error}, or {remedy}") from error
    if len(parts) > PARTS_MAX:
        raise Invalid(f"{path[:200]} is too large with the files that stay; {remedy}")
    return parts


def _with_archive(spec: StackSpec, mount: ProjectMount, files: Files) -> StackSpec:
    """Return `spec` as if the command had sent `files` for the path of `mount`."""
    path = mount.source
    parts = _pack(path, files)
    names = tuple(stack_labels.archive_secret_names(spec.name, path, len(parts)))
    secrets = [secret for secret in spec.secrets if secret.name not in mount.secrets]
    for name, data in zip(names, parts, strict=True):
        secrets.append(SecretSpec(name=name, labels={STACK: spec.name}, data=data))
    labels = dict(spec.labels)
    decisions = _decisions(labels)
    if path in decisions:
        decisions[path] = replace(decisions[path], parts=len(parts))
        labels[stack_labels.PATHS] = stack_labels.encode_mount_decisions(decisions)
    return replace(
        spec,
        labels=labels,
        secrets=tuple(secrets),
        services=tuple(_with_parts(service, mount, names) for service in spec.services),
    )


def _with_parts(service: ServiceSpec, sent: ProjectMount, names: tuple[str, ...]) -> ServiceSpec:
    mounts = _mounts(service)
    if names == sent.secrets or all(mount.source != sent.source for mount in mounts):
        return service
    references = [ref for ref in _references(service) if ref.secret_name not in sent.secrets]
    for name in names:
        target = FileTarget(name=ARCHIVES + name, mode=0o400)
        references.append(SecretReference(secret_id="", secret_name=name, file=target))
    changed = [
        replace(mount, secrets=names) if mount.source == sent.source else mount for mount in mounts
    ]
    return _with_references(_with_mounts(service, changed), references)


def _with_removed(service: ServiceSpec, removed: Mapping[str, tuple[str, ...]]) -> ServiceSpec:
    mounts = _mounts(service)
    changed = tuple(
        replace(mount, removed=removed.get(mount.source, ())) if mount.kind == "volume" else mount
        for mount in mounts
    )
    return service if changed == mounts else _with_mounts(service, changed)


def _in_deployed_order(service: ServiceSpec, deployed: _Deployed) -> ServiceSpec:
    """Order the archives as deployed: who has added a reference must not replace the tasks."""
    if service.name not in deployed.services:
        return service
    order = _archive_targets(_references(deployed.services[service.name]))
    references = _references(service)
    if sorted(order) != sorted(_archive_targets(references)):
        return service
    archives = {ref.file.name: ref for ref in references if ref.file and ref.file.name in order}
    others = [ref for ref in references if ref not in archives.values()]
    return _with_references(service, [*others, *(archives[name] for name in order)])


def _archive_targets(references: Collection[SecretReference]) -> list[str]:
    return [ref.file.name for ref in references if ref.file and ref.file.name.startswith(ARCHIVES)]


def _references(service: ServiceSpec) -> tuple[SecretReference, ...]:
    container = service.task_template.container_spec
    return container.secrets if container is not None else ()


def _with_references(service: ServiceSpec, references: Iterable[SecretReference]) -> ServiceSpec:
    template = service.task_template
    if template.container_spec is None:
        return service
    container = replace(template.container_spec, secrets=tuple(references))
    return replace(service, task_template=replace(template, container_spec=container))


def _with_mounts(service: ServiceSpec, mounts: Iterable[ProjectMount]) -> ServiceSpec:
    template = service.task_template
    assert template.container_spec is not None  # it has mounts
    label = {project_mounts.LABEL: project_mounts.to_label(mounts)}
    container = replace(template.container_spec, labels=template.container_spec.labels | label)
    return replace(service, task_template=replace(template, container_spec=container))
