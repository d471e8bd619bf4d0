"""The rules for whole commands. They come from what Shoal promises, and not from its code.

1. What the application wrote or deleted stays so.
2. A checkout's state does not reach production by accident, and a command changes only what it
   names.
3. Nothing is lost without a yes, and there is no needless stop: a command that loses nothing is not
   refused, and a refusal lists only what is at risk. See stops.py.
4. An edit arrives, or stays visible.
"""

import dataclasses
import itertools
from collections.abc import Mapping
from pathlib import Path

from common.model.deployment import SUCCEEDED, Deployment
from tests.support.finders.project_finder import stops, variables
from tests.support.finders.project_finder.checkouts import Checkout
from tests.support.finders.project_finder.facts import ACCEPT, Broken, Command, Production
from tests.support.finders.project_finder.files import FileJudge, Files
from tests.support.finders.project_finder.project import Layout
from tests.support.finders.project_finder.stops import FileStops, Origins, Reasons
from tests.support.finders.project_finder.variables import ENV_SET, NAMES, Value, Values

APPLICATION = "application"  # each text that it writes begins so
_DATA_MOUNTS = ("config", "uploads", "data")


@dataclasses.dataclass(frozen=True)
class Notes:
    """The variables that a deployment has named. The next from that directory need not."""

    directory: Path | None = None
    env_files: Mapping[str, Mapping[str, str]] = dataclasses.field(default_factory=dict)
    ignored: frozenset[str] = frozenset()  # counts while production's env files stay as they are
    from_shell: frozenset[str] = frozenset()  # counts if no file has them


@dataclasses.dataclass(frozen=True)
class Release:
    """What one deployment should bring."""

    layout: Layout
    files: Files
    values: Values
    shell: Mapping[str, str]
    mounted: Mapping[str, str] = dataclasses.field(default_factory=dict)
    names: frozenset[str] = frozenset()  # of all files that it had, also those of earlier ones
    origins: Origins = dataclasses.field(default_factory=dict)
    notes: Notes = dataclasses.field(default_factory=Notes)


@dataclasses.dataclass
class Outcome:
    """What a command has left behind. `deployments` are those that it began, oldest first."""

    before: Production
    after: Production
    stored: Mapping[str, str]
    deployments: list[Deployment]

    @property
    def has_succeeded(self) -> bool:
        return all(last.state == SUCCEEDED for last in self.deployments[-1:])


class Judge:
    def __init__(self, layout: Layout) -> None:
        self.files = FileJudge()
        self.current = Release(layout, {}, dict.fromkeys(NAMES, Value()), {})
        self.releases: dict[int, Release] = {}
        self.is_healthy = False  # the last deployment has succeeded
        self._layouts = [layout]  # of the last good deployment, and the failed ones since
        self._has_git = False  # a checkout with git has deployed

    def deployed(self, checkout: Checkout, command: Command, outcome: Outcome) -> None:
        files = checkout.files()
        self._has_git |= checkout.has_git
        last = outcome.deployments[-1] if outcome.deployments else None
        if last is not None and last.rollback_to:
            self._went_back_by_itself(command, outcome, files)
            return
        notes = self._check_notes(checkout, command, outcome)
        values = variables.check_deployment(self.current.values, outcome.stored, checkout, command)
        origins = stops.origins_after(self.current.origins, outcome.after, checkout)
        release = Release(
            checkout.layout, files, values, command.shell, origins=origins, notes=notes
        )
        self._arrive(release, command, outcome)
        if last is None:  # the latest deployment stands for this one, also in a rollback to it
            number = max(self.releases)
            self.releases[number] = dataclasses.replace(
                self.releases[number], origins=origins, notes=notes
            )
        if outcome.has_succeeded and outcome.after.images["web"] != f"web:{checkout.layout.tag}":
            raise Broken("a release does not arrive", outcome.after.images["web"])

    def _check_notes(self, checkout: Checkout, command: Command, outcome: Outcome) -> Notes:
        """Set `command.named_before`, and return what counts as named after `command`."""
        last = self.current.notes
        if not self.is_healthy or last.directory != checkout.directory:
            last = Notes()
        used = checkout.env_files.keys() & map(checkout.layout.env_file, NAMES)
        env_files = {path: dict(checkout.env_files[path]) for path in used}
        if last.env_files == env_files:
            command.named_before = last.ignored
        lines = [line for line in command.output.splitlines() if "shell" in line]
        named = {name for name in command.shell if any(name in line for line in lines)}
        named |= (last.from_shell & command.shell.keys()) - outcome.stored.keys()
        if self.releases and (silent := command.shell.keys() - named):
            raise Broken("a value from the shell is not named", min(silent))
        offered = variables.offered_values(checkout)
        differing = (name for name in offered if offered[name] != outcome.stored.get(name))
        ignored = frozenset(
            name for name in differing if command.mentions(name) or name in command.named_before
        )
        return Notes(checkout.directory, env_files, ignored, frozenset(named))

    def _went_back_by_itself(self, command: Command, outcome: Outcome, failed: Files) -> None:
        target = self.releases[outcome.deployments[-1].rollback_to]
        command.goes_back = True
        self.files.check_changes(outcome.before, outcome.after, command, {**target.files, **failed})
        self.files.note_offer(outcome.after, command, {**target.files, **failed})
        variables.check_texts("a rollback brings other variables", target.values, outcome.stored)
        settled = dataclasses.replace(outcome.before, volumes=outcome.after.volumes)
        automatic = dataclasses.replace(command, verb="automatic rollback")
        # The flag is the yes to the volumes of the last good deployment, but to no others.
        if outcome.after.mounted == target.mounted:
            settled = dataclasses.replace(settled, mounted=target.mounted)
        self._arrive(target, automatic, dataclasses.replace(outcome, before=settled))

    def rolled_back(self, command: Command, outcome: Outcome) -> None:
        if not outcome.deployments:
            self.changed_nothing(command, outcome)
            return
        target = self.releases[outcome.deployments[-1].rollback_to]
        if "--keep-env" in command.flags:
            # The old release gets what it had of the variables that an env file has dropped since.
            kept = {name: value for name, value in self.current.values.items() if _counts(value)}
            values = {**target.values, **kept}
            target = dataclasses.replace(target, values=values, shell=_shell(outcome))
        for name in variables.undone_settings(self.current.values, target.values):
            if not command.accepts(name) and not command.names_target:
                raise Broken("a rollback undoes env set without a yes", name)
        variables.check_texts("a rollback brings other variables", target.values, outcome.stored)
        self._arrive(target, command, outcome)

    def set_variable(self, name: str, text: str | None, command: Command, outcome: Outcome) -> None:
        values = {**self.current.values, name: Value(text, frozenset({ENV_SET}))}
        shell = {other: value for other, value in self.current.shell.items() if other != name}
        variables.check_texts("env set stores other values", values, outcome.stored)
        if outcome.after.images != outcome.before.images and self.is_healthy:
            raise Broken("env set changes an image", str(outcome.after.images))
        lost = outcome.before.env.keys() - outcome.after.env.keys() - {name}
        if lost and self.is_healthy:
            raise Broken("env set removes another variable", str(lost))
        notes = self.current.notes if self.is_healthy else Notes()
        release = dataclasses.replace(self.current, values=values, shell=shell, notes=notes)
        self._arrive(release, command, outcome)

    def changed_nothing(self, command: Command, outcome: Outcome) -> None:
        """Check a command that names neither a file nor a variable."""
        variables.check_texts(f"{command.verb} stores values", self.current.values, outcome.stored)
        self.files.check_changes(outcome.before, outcome.after, command, self.current.files)
        self._check_data(command, outcome)

    def _arrive(self, release: Release, command: Command, outcome: Outcome) -> None:
        after = outcome.after
        self.files.check_changes(outcome.before, after, command, release.files)
        self.files.note_offer(after, command, release.files)
        self._check_data(command, outcome)
        names = frozenset({*after.files(), *release.files, *release.names})
        self.current = dataclasses.replace(release, mounted=after.mounted, names=names)
        for deployment in outcome.deployments[-1:]:
            self.releases[deployment.number] = self.current
            self.is_healthy = outcome.has_succeeded
        self._layouts.append(release.layout)
        if self.is_healthy:
            self._layouts = [release.layout]
            self.files.check_result(after, command, release.files)
            if command.goes_back:
                self.files.check_way_back(after, release.names)
            _check_services(release, after)

    def _check_data(self, command: Command, outcome: Outcome) -> None:
        for name, text in outcome.before.files().items():
            volume = outcome.after.volume_of(name)
            has_moved = volume != outcome.before.volume_of(name)
            if not has_moved or not text.startswith(APPLICATION) or ACCEPT in command.flags:
                continue
            if name.startswith("data/") or not command.goes_back:  # a database always needs a yes
                raise Broken(f"{command.verb} leaves a service's data behind without a yes", name)

    def reasons_to_stop_deploy(self, now: Production, checkout: Checkout) -> Reasons:
        declined = self.files.declined(now) if self.is_healthy else ()
        files = FileStops(self.current.origins, checkout, declined, has_git=self._has_git)
        return Reasons(
            files=set(map(checkout.layout.path, files.asked())),
            absent_files=set(map(checkout.layout.path, files.absent())),
            variables=set(variables.reasons_to_stop(self.current.values, checkout)),
            moves_data=self._is_renamed(checkout.layout),
        )

    def reasons_to_stop_env_set(self) -> Reasons:
        """It repeats the last deployment, whose rename may have failed."""
        return Reasons(moves_data=self._is_renamed(self.current.layout))

    def reasons_to_stop_rollback(self, now: Production, number: int, command: Command) -> Reasons:
        target = self.releases[number]
        undone = variables.undone_settings(self.current.values, target.values)
        return Reasons(
            variables=() if command.names_target else undone,
            moves_data=target.mounted.get("data") != now.mounted.get("data"),
        )

    def _is_renamed(self, layout: Layout) -> bool:
        """Whether a service leaves a volume. It may write there until its last moment."""
        pairs = itertools.product(self._layouts, _DATA_MOUNTS)
        return any(old.storage(mount) != layout.storage(mount) for old, mount in pairs)


def _counts(value: Value) -> bool:
    return value.text is not None or ENV_SET in value.sources


def _shell(outcome: Outcome) -> dict[str, str]:
    """Return the values that run, and are not stored."""
    running = ((name, outcome.after.env.get(name)) for name in NAMES)
    return {name: text for name, text in running if text and text != outcome.stored.get(name)}


def _check_services(release: Release, after: Production) -> None:
    traits = release.layout.traits
    if ("worker" in after.images) != ("profile" in traits):
        raise Broken("the profile is forgotten", str(after.images))
    if ("MODE" in after.env) != ("override" in traits):
        raise Broken("a compose file is forgotten", str(after.env))
    wanted = {**release.values, **{name: Value(text) for name, text in release.shell.items()}}
    variables.check_texts("a service runs with another value", wanted, after.env)
