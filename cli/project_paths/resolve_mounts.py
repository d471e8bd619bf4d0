"""Replaces the relative bind mounts of a stack, and says what has become of each path."""

import os
import shlex
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from msgspec.structs import replace

from cli.client.client import Client
from cli.project_paths import path_choices, rewrite_mounts
from cli.project_paths.checkout_report import MODES_RELEASE, describe_checkout
from cli.project_paths.deployed_paths import fetch_deployed_paths, is_volume_empty
from cli.project_paths.home_directory import HomeDirectory
from cli.project_paths.mount_planner import (
    MISSING_HERE,
    DeployedPaths,
    Local,
    MountPlanner,
    format_path_flag,
)
from cli.project_paths.project_directory import (
    BYTES_MAX,
    FilesTooLarge,
    ProjectDirectory,
    ReadRequest,
    UploadSelection,
)
from cli.project_paths.relative_mounts import (
    RelativeMount,
    bind_mounts,
    database_directories,
    find_relative_mounts,
    is_below_volume,
    is_copy_writable,
    may_fill_empty_file,
    may_persist_settings,
    needs_writable_copy,
    parent_directories,
)
from common.compose.container_spec import Spec
from common.compose.project import Project
from common.compose.stack_labels import PATHS, MountDecision, encode_mount_decisions
from common.compose.swarm_ignored_keys import DeployedStack
from common.errors import Invalid, suppressing_contextmanager
from common.model import project_mounts
from common.model.base import to_builtins
from common.model.project_mounts import EXTENDED_RELEASE, FILES_MAX, OUTER_LINKS_RELEASE
from common.release_versions import is_older

_LISTED_NAMES_MAX = 3
_IGNORED_MAX = 20  # names in the label; a fresh checkout lacks all of them


class ResolvedPath(NamedTuple):
    """What has become of a path, for the user."""

    path: str
    decision: MountDecision
    text: str
    is_news: bool  # a deployment prints it even without --verbose
    warning: str

    def to_json(self) -> dict[str, str]:
        one = self.decision
        return {"Path": self.path, "Kind": one.kind, "Source": one.source, "Subpath": one.subpath}


def resolve_relative_mounts(
    client: Client | None,
    project: Project,
    stack: Spec,
    flags: Sequence[str] = (),
    *,
    deployed: DeployedStack,
    keep_files: bool = False,
) -> list[ResolvedPath]:
    """Change `stack` in place. `flags` are the values of --path. Without `client`, it is new.

    Adds the problems of paths to `project.problems`. Raises CliError and Invalid.
    """
    uses = find_relative_mounts(project, stack)
    options = _Options(
        flags=dict(path_choices.parse_flag(text, uses) for text in flags),
        stated=path_choices.read_stated_choices(project),
        keep_files=keep_files,
        leader_compares=deployed.checks_losses,
        is_extended=bool(deployed.release) and not is_older(deployed.release, EXTENDED_RELEASE),
        reports_modes=bool(deployed.release) and not is_older(deployed.release, MODES_RELEASE),
        keeps_outer_links=bool(deployed.release)
        and not is_older(deployed.release, OUTER_LINKS_RELEASE),
        has_old_nodes=not deployed.history.get("TakesOuterLinks", False),
    )
    if keep_files and uses and not deployed.checks_losses:
        raise Invalid(
            f"--keep-files needs release {EXTENDED_RELEASE} on the managers; upgrade them, or get "
            "the files"
        )
    binds = (mount for service in stack["Services"] for mount in bind_mounts(service))
    has_decisions = PATHS in deployed.labels  # they outlast their mounts, as the volumes do
    if not uses and not has_decisions and all(mount.get("ReadOnly") for mount in binds):
        return []
    known = DeployedPaths()
    if client is not None:
        known = fetch_deployed_paths(client, stack, uses, deployed)
    return _Paths(project, stack, uses, known, options).resolve(client)


class _Options(NamedTuple):
    flags: Mapping[str, str]  # the choices of --path, by path
    stated: Mapping[str, str]  # those of the compose file
    keep_files: bool
    leader_compares: bool  # it compares the sent files with the deployed ones
    is_extended: bool  # the cluster takes links, owners and private directories
    reports_modes: bool
    keeps_outer_links: bool  # the cluster takes links into other mounts
    has_old_nodes: bool  # some of its nodes do not take them yet

    def new_choices(self, decisions: Mapping[str, MountDecision]) -> dict[str, str]:
        """Return the choices to apply. What the file still states does not undo a later flag."""
        changed = {
            path: choice
            for path, choice in self.stated.items()
            if path not in decisions or decisions[path].stated != choice
        }
        return changed | dict(self.flags)


class _Paths:
    def __init__(
        self,
        project: Project,
        stack: Spec,
        uses: dict[str, list[RelativeMount]],
        deployed: DeployedPaths,
        options: _Options,
    ) -> None:
        self._project = project
        self._stack = stack
        self._uses = uses
        self._deployed = deployed
        self._options = options
        self._choices = options.new_choices(deployed.decisions)
        self._sources = {path: Path(each[0].mount["Source"]) for path, each in uses.items()}
        self._directories = [
            use
            for path, each in uses.items()
            for use in each
            if use.is_writable and project.is_on_disk and not os.path.isfile(self._sources[path])
        ]
        home = Path(project.environment.get("HOME") or os.path.expanduser("~"))
        self._home = HomeDirectory(home, project.root)
        self._checkout = ProjectDirectory(
            project.root,
            self._home,
            set(database_directories(stack)),
            is_extended=options.is_extended,
        )
        defined = {f"{stack['Name']}_{key}" for key in project.tree.get("volumes") or ()}
        self._decider = MountPlanner(stack, uses, deployed, defined)
        self._decisions = self._decider.decisions
        self._local: dict[str, Local] = {}
        self._files: dict[str, UploadSelection] = {}
        self._uncommitted: dict[str, list[str]] = {}
        self._refused: list[str] = []
        self._implied: set[str] = set()  # mounted only because a directory around them is
        self._withheld: set[str] = set()  # of the home directory, and without its owner's consent
        self._room = BYTES_MAX

    def resolve(self, client: Client | None) -> list[ResolvedPath]:
        for path in self._uses:
            with self._reporting(path):
                self._decisions[path] = self._decide(path)
        self._add_inner_uses()
        for path in sorted(self._local, reverse=True):  # an archive includes the paths within it
            with self._reporting(path):
                self._decisions[path] = self._pack(path)
        for path in self._uses.keys() - self._refused:
            stated = self._options.stated.get(path, "")
            self._decisions[path] = replace(self._decisions[path], stated=stated)
        for path in self._refused:  # it stays as deployed, so that later checks add no false error
            self._decisions[path] = self._deployed.decisions.get(path, MountDecision(kind="copy"))
            rewrite_mounts.reuse_archive_secrets(self._stack, path, self._decisions[path].parts)
        rewrite_mounts.rewrite_bind_mounts(self._stack, self._uses, self._decisions)
        for service in self._stack["Services"]:
            for mount in filter(rewrite_mounts.looks_like_data_directory, bind_mounts(service)):
                source = Path(mount["Source"])
                # An empty directory is no substitute for ${PWD}/conf.
                is_here = self._project.is_on_disk and source.is_relative_to(self._project.root)
                is_new = not (is_here and os.path.lexists(source))
                rewrite_mounts.auto_create_bind_source(
                    service, mount, self._deployed, is_new=is_new
                )
        if stored := {path: one for path, one in self._decisions.items() if self._is_final(path)}:
            self._stack.setdefault("Labels", {})[PATHS] = encode_mount_decisions(stored)
        if self._options.leader_compares and self._project.is_on_disk and self._local:
            chosen = [path for path, kind in self._options.flags.items() if kind == "copy"]
            chosen += [path for path in self._files if self._fills_empty_file(client, path)]
            checkout = describe_checkout(
                self._project.root,
                self._files,
                self._decisions,
                chosen_paths=chosen,
                keep_files=self._options.keep_files,
                reports_modes=self._options.reports_modes,
            )
            self._stack["Checkout"] = to_builtins(checkout)
        return [self._outcome(path) for path in self._uses]

    def _fills_empty_file(self, client: Client | None, path: str) -> bool:
        """Whether a file from outside of git replaces nothing, so that nobody has to be asked.

        If a task writes to it meanwhile, its node keeps those lines, and reports a conflict.
        """
        before, files = self._deployed.decisions.get(path), self._files[path]
        if client is None or before is None or self._options.keep_files or files.tracked:
            return False
        is_data_file = (
            before.kind == "volume" and before.is_file and may_fill_empty_file(self._uses[path])
        )
        has_lines = any(file.data for file in files.sent)
        return is_data_file and has_lines and is_volume_empty(client, before.source)

    def _is_final(self, path: str) -> bool:
        """A bind mount is decided only once the nodes could be asked, which takes an admin."""
        known = self._deployed
        return self._decisions[path].kind != "bind" or path in known.decisions or bool(known.nodes)

    def _add_inner_uses(self) -> None:
        written = [use for each in self._uses.values() for use in each if use.path in self._local]
        former_names = self._former_names()
        for use in written:
            current = {
                path: decision
                for path, decision in self._decisions.items()
                if path not in former_names
            }
            for inner in rewrite_mounts.add_nested_mounts(use, current):
                path, is_known = inner.path, inner.path in self._uses
                self._uses.setdefault(path, []).append(inner)
                if not is_known:
                    self._implied.add(path)
                    self._sources[path] = self._sources[use.path] / os.path.relpath(path, use.path)
                    with self._reporting(path):
                        self._decisions[path] = self._decide(path)

    def _former_names(self) -> set[str]:
        """Return the paths whose data another path has got, by --rename-volume."""
        volumes = {
            path: (decision.source, decision.subpath)
            for path, decision in self._decisions.items()
            if decision.kind == "volume"
        }
        written = {volumes[path] for path in self._uses if path in volumes}
        mounted = self._deployed.mounted_paths().keys() & volumes.keys()
        deployed = {volumes[path] for path in mounted}
        return {
            path
            for path, place in volumes.items()
            if path not in self._uses
            if place in written or (place in deployed and path not in mounted)
        }

    def _offer_rename(self, path: str) -> str:
        """Return advice for a new path at the target of a volume that is no longer mounted."""
        if path in self._deployed.decisions:
            return ""
        targets = {use.mount["Target"] for use in self._uses[path]}
        dropped = {
            old: old_targets
            for old, old_targets in sorted(self._deployed.mounted_paths().items())
            if old in self._decisions and old not in self._uses
        }
        candidates = [old for old in dropped if dropped[old] & targets] or list(dropped)
        if len(candidates) != 1:
            return ""
        flag = f"--rename-volume {shlex.quote(f'{candidates[0]}={path}')}"
        return f"; if it is the new name of {candidates[0]}, add only: {flag}"

    @suppressing_contextmanager
    def _reporting(self, path: str) -> Iterator[None]:
        try:
            yield
        except FilesTooLarge:
            why = (
                f"it is too large: a deployment sends at most {BYTES_MAX >> 20} MiB of mounted "
                f"files, and {FILES_MAX} for each path; remove the mount, write build: with a "
                f"Dockerfile, and there: COPY {path} {self._uses[path][0].mount['Target']}"
            )
            if self._decisions[path].kind == "volume" and not self._decisions[path].choice:
                why += (
                    "; or, if it is data that may stay here, add: "
                    f"{format_path_flag(path, 'volume')}"
                )
        except Invalid as error:
            why = str(error) + self._offer_rename(path)
        except OSError as error:
            why = f"{error.filename}: {error.strerror}; make it readable, or remove it"
        else:
            return
        self._refused.append(path)
        self._project.problems.add(self._uses[path][0].keys, f'cannot mount "{path}": {why}')

    def _decide(self, path: str) -> MountDecision:
        if not path.isprintable():
            raise Invalid("it has a control character; remove that")
        choice = self._choices.get(path, "")
        bind = self._decider.plan_bind_mount(path, choice)
        if bind is not None and bind.source.startswith("/"):
            return bind
        if not self._project.is_on_disk and path not in self._deployed.decisions:
            raise Invalid(
                "this compose file has no directory; use an absolute path on the nodes, a named "
                "volume, or: shoal stack deploy"
            )
        local = self._local_kind(path)
        is_new = not choice and path not in self._deployed.decisions
        if local == "file" and is_new and self._is_written_by_program(path):
            local = "data file"
        decision = self._decider.plan_managed_mount(path, choice, local)
        if decision.kind == "volume" and not choice:
            self._decider.check_no_orphaned_data(path)
        is_new_copy = is_new and decision.kind == "copy" and local == "file"
        if is_new_copy and any(map(needs_writable_copy, self._uses[path])):
            decision = replace(decision, choice="copy")
        self._local[path] = local
        return decision

    def _is_written_by_program(self, path: str) -> bool:
        uses = self._uses[path]
        if self._sources[path].stat().st_size == 0 and may_fill_empty_file(uses):
            return True
        return may_persist_settings(uses, self._directories)

    def _local_kind(self, path: str) -> Local:
        """Return what the checkout has at `path`; unknown if the deployed files are to stay."""
        if not self._project.is_on_disk:
            return "unknown"
        source = self._sources[path]
        before = self._deployed.decisions.get(path)
        has_files = before is not None and before.parts > 0
        if self._checkout.is_personal(path, source) and not self._has_consent(path):
            self._withheld.add(path)
            if has_files:
                return "unknown"
        local = self._checkout.path_kind(source)
        if local != "missing" or before is None:
            return local
        if before.is_file and path in self._implied:
            return "unknown"
        needs_files = has_files and (before.is_file or before.kind == "copy")
        if not needs_files or not self._options.leader_compares:
            return local
        # No clone has the key that git ignores.
        if self._options.keep_files or self._checkout.is_outside_of_git(source):
            return "unknown"
        return local

    def _has_consent(self, path: str) -> bool:
        """Whether this user chooses to send a path, or did so when it was last sent."""
        if self._options.flags.get(path) == "copy":
            return True
        before = self._deployed.decisions.get(path)
        if before is None or self._choices.get(path, before.choice) != "copy":
            return False
        return self._home.has_consent(self._stack["Name"], path, before.consent)

    def _pack(self, path: str) -> MountDecision:
        """Add the files of `path` to the stack. Return its decision with what was added."""
        if self._local[path] in ("missing", "unknown"):
            return self._keep_deployed_files(path)
        decision = self._decisions[path]
        before = self._deployed.decisions.get(path)
        source = self._sources[path]
        inner = {
            other: other.removeprefix(f"{path}/")
            for other in self._uses
            if path in parent_directories(other)
        }
        has_files = before is not None and before.parts > 0
        request = ReadRequest(
            path=path,
            source=source,
            decision=decision,
            inner={source / name for name in inner.values()},
            has_consent=path not in self._withheld,
            is_compared=has_files and self._options.leader_compares,
            former_files=self._deployed.former_files.get(path, ()),
            uses=self._uses[path] if self._options.keeps_outer_links else (),
            prefers_copies=self._options.has_old_nodes,
        )
        files = self._checkout.read_files(request)
        self._check_approved(request, files)
        self._check_unsent(path, files)
        self._check_ignored(path)
        self._files[path] = files
        if has_files and files.is_in_git:
            self._uncommitted[path] = self._checkout.uncommitted_names(source)
        sent = files.sent + [
            replace(file, path=f"{name}/{file.path}".rstrip("/"))
            for other, name in inner.items()
            if other in self._files
            and rewrite_mounts.is_stored_with_parent(self._decisions[other], decision)
            for file in self._files[other].sent
        ]
        archive = project_mounts.pack(sent)
        if (size := sum(len(file.data or b"") for file in sent)) > self._room:
            raise FilesTooLarge
        self._room -= size
        rewrite_mounts.add_archive_as_secrets(self._stack, path, archive)
        consent = ""
        if request.has_consent and self._checkout.is_personal(path, source):
            consent = self._home.give_consent(self._stack["Name"], path)
        ignored = files.ignored[:_IGNORED_MAX]
        return replace(decision, parts=len(archive), ignored=ignored, consent=consent)

    def _keep_deployed_files(self, path: str) -> MountDecision:
        """A checkout without the data directory must not take away what another one has sent."""
        decision = self._decisions[path]
        before = self._deployed.decisions.get(path)
        is_deleted = self._local[path] == "missing" and any(
            self._local.get(parent) == "directory" for parent in parent_directories(path)
        )
        if is_deleted and decision.is_file:
            raise Invalid(MISSING_HERE)
        if before is None or is_deleted:
            self._check_ignored(path)
            return replace(decision, parts=0, ignored=())
        is_compared = self._local[path] == "missing" and self._options.leader_compares
        if is_compared and (files := self._read_missing(path, before)) is not None:
            # The leader keeps the deployed files, except for those that were deleted from git.
            self._files[path] = files
            return replace(decision, parts=0, ignored=before.ignored)
        rewrite_mounts.reuse_archive_secrets(self._stack, path, before.parts)
        return replace(decision, parts=before.parts, ignored=before.ignored, consent=before.consent)

    def _read_missing(self, path: str, before: MountDecision) -> UploadSelection | None:
        """Return what to say about a missing path; None if its own archive can stay as it is."""
        source = self._sources[path] if before.parts else self._former_source(before)
        if source is None:
            return None
        emptied = None if before.is_file else self._checkout.read_missing_directory(source)
        if emptied is None and not before.parts:  # only the leader can pass on another's archive
            return UploadSelection([], [], [], unsent=[""])
        return emptied

    def _former_source(self, decision: MountDecision) -> Path | None:
        """Return where the checkout had the files of a path that has got another's volume."""
        place = PurePosixPath(decision.source, decision.subpath)
        for old, earlier in sorted(self._deployed.decisions.items(), reverse=True):
            top = PurePosixPath(earlier.source, earlier.subpath)
            is_dropped = earlier.kind == "volume" and earlier.parts and old not in self._uses
            if is_dropped and place.is_relative_to(top):
                return Path(os.path.normpath(self._project.root / old / place.relative_to(top)))
        return None

    def _check_approved(self, request: ReadRequest, files: UploadSelection) -> None:
        """Raise Invalid if only the choice of a role with other rights would send some `files`."""
        path, choice = request.path, request.decision.choice
        inputs = self._project.env_store.inputs
        if inputs is None or path not in inputs.untrusted_paths:
            return
        if path in self._options.flags or self._options.stated.get(path) == choice:
            sent = self._stack["Inputs"]
            sent["UntrustedPaths"] = [other for other in sent["UntrustedPaths"] if other != path]
            return
        unchosen = request._replace(decision=replace(request.decision, choice=""))
        usual = {(file.path, file.data) for file in self._checkout.read_files(unchosen).sent}
        if more := [
            file.path or path for file in files.sent if (file.path, file.data) not in usual
        ]:
            raise Invalid(
                f"the role deploy has chosen {choice} for it, which would send {_names(more)} from "
                f"this computer; to approve that, add: {format_path_flag(path, choice)}"
            )

    def _check_ignored(self, path: str) -> None:
        """Raise Invalid if a leader of 0.5.0 would delete files that git cannot have given us."""
        before = self._deployed.decisions.get(path)
        if before is None or path in self._options.flags or self._options.leader_compares:
            return
        if missing := [
            name for name in before.ignored if not _has_files(self._sources[path] / name)
        ]:
            raise Invalid(
                f"it was deployed with files that git ignores, and that are missing here "
                f"({_names(missing)}); get them, or, to delete them, add: "
                f"{format_path_flag(path, 'copy')}"
            )

    def _check_unsent(self, path: str, files: UploadSelection) -> None:
        """Raise Invalid if the user has to know first that some files stay on this computer."""
        decision, before = self._decisions[path], self._deployed.decisions.get(path)
        if not files.skipped_names or path in self._options.flags:
            return
        is_personal = path in self._withheld
        stated = self._options.stated.get(path)
        if stated == "volume" or (stated == "copy" and not is_personal):
            return
        unsent = _unsent(files, is_personal=is_personal)
        if decision.kind == "copy":
            if decision.is_file or files.leftovers:
                raise Invalid(f"{unsent}; to send it, add: {format_path_flag(path, 'copy')}")
            return
        is_first = before is None and not self._deployed.has_volume(decision.source)
        lacks_all = before is not None and before.parts and files.leftovers and not files.sent
        if is_first or (lacks_all and not self._options.leader_compares):
            why = f"{unsent}; to go on without that, add: {format_path_flag(path, 'volume')}"
            other = " (with =copy, all but databases is sent)" if files.leftovers else ""
            raise Invalid(why + other + (_offer_node_directory(path) if is_personal else ""))

    def _describe(self, path: str) -> str:
        decision = self._decisions[path]
        contents = "its deployed files"
        if path in self._files or not decision.parts:
            sent = self._files[path].sent if path in self._files else []
            count = sum(file.data is not None for file in sent)
            contents = f"{count} {'file' if count == 1 else 'files'} of the project"
        if decision.kind == "bind":
            place = decision.node or "the nodes"
            return f"bind mount of {decision.source} on {place}; nothing is sent"
        if decision.kind == "volume":
            text = f"volume {decision.source}"
            if decision.subpath:
                text = f"{decision.subpath} in {text}"
            if decision.parts and not decision.is_file:
                text += f", with {contents}"
            return text
        if not decision.is_file:
            return f"read-only directory, with {contents}"
        if path not in self._files and decision.parts:
            return "file, as deployed"
        text = "file, sent with the deployment"
        writers = (use for use in self._uses[path] if use.is_writable)
        refused = [use for use in writers if not is_copy_writable(use, decision)]
        if any(map(is_below_volume, refused)):  # an entrypoint's `chown -R` would fail
            return f"{text}; read-only without {format_path_flag(path, 'volume')}"
        return f"read-only {text}" if refused else text

    def _outcome(self, path: str) -> ResolvedPath:
        decision = self._decisions[path]
        before = self._deployed.decisions.get(path)
        files = self._files.get(path, UploadSelection([], [], []))
        text = self._describe(path)
        is_news = before is None or _as_shown(before) != _as_shown(decision)
        if decision.kind == "bind":
            is_news |= decision.source != str(self._sources[path])
        is_guess = before is None and decision.kind == "volume" and not decision.choice
        if is_guess and path.startswith("~"):
            text += _offer_node_directory(path)
        if uncommitted := self._uncommitted.get(path):
            text += f"; with uncommitted changes: {_names(uncommitted)}"
            is_news = True
        send = format_path_flag(path, "copy")
        warning = ""
        if path in self._withheld and path not in self._files and decision.parts:
            if decision.choice != "volume":
                warning = (
                    f"{path}: the deployed files stay; to send those of your home directory, "
                    f"add: {send}"
                )
        elif files.not_checked_out:
            names = [f"{path}/{name}".removesuffix("/") for name in files.not_checked_out]
            warning = (
                f"git has not checked out {_names(names)}, so the deployed files stay; to send "
                "them, run: git submodule update --init, or: git sparse-checkout disable"
            )
        elif files.skipped_names and decision.choice:
            text += f"; not sent: {_names(files.skipped_names)}"
            is_news = True
        elif files.skipped_names:
            warning = f"{path}: {_unsent(files, is_personal=path in self._withheld)}"
            if files.leftovers:
                warning += f"; to send all but databases, add: {send}"
        return ResolvedPath(path, decision, text, is_news, warning)


def _offer_node_directory(path: str) -> str:
    return f"; for a directory that the nodes have, add: {format_path_flag(path, '/ON/NODES')}"


def _as_shown(decision: MountDecision) -> MountDecision:
    return replace(decision, ignored=(), stated="", consent="")


def _has_files(path: Path) -> bool:
    return any(path.iterdir()) if path.is_dir() else path.exists()


def _names(names: Sequence[str]) -> str:
    return ", ".join(names[:_LISTED_NAMES_MAX]) + ", …" * (len(names) > _LISTED_NAMES_MAX)


def _unsent(files: UploadSelection, *, is_personal: bool) -> str:
    others = "what git ignores or a local run may have written"
    if is_personal:
        others = "your home directory's content"
    if not files.databases:
        return f"{others} is not sent ({_names(files.leftovers)})"
    text = f"this computer's database is not sent ({_names(files.databases)})"
    if files.leftovers:
        text += f", nor is {others} ({_names(files.leftovers)})"
    return text
