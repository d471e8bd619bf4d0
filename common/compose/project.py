"""Loads the compose files of a stack, and merges them into one tree.

Fills in variables, and resolves `extends` and `include`. The caller passes the variables of the
environment, and a function that reads files, so this module itself does no I/O.
"""

import functools
import os.path
import shlex
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from common.compose import env_files, merging, yaml_document
from common.compose.decode_text import ReadFile, read_text
from common.compose.env_files import EnvLine
from common.compose.env_store import EnvStore
from common.compose.error_collector import ComposeProblems, Keys
from common.compose.interpolation import note_unset_variable, substitute
from common.compose.merging import Tree
from common.compose.paths import PathResolver, RelativeBindSource
from common.compose.section_reader import Section
from common.compose.service_names import replace_dots_in_names
from common.compose.yaml_document import InterpolatedString
from common.errors import Invalid
from common.model.stack_inputs import PROJECT, Scope, StackInputs

USUAL_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")
STDIN = Path("-")
INCLUDES_MAX = 500  # maximum number of included files; a file that is included twice counts twice
# Maximum total length of the texts that contain variables, with the variables filled in.
LETTERS_MAX = 16 << 20
_NAME = "COMPOSE_PROJECT_NAME"


class Project(msgspec.Struct, frozen=True):
    """The merged compose files (`tree`), and the variables that they can use (`environment`)."""

    tree: Tree
    environment: Mapping[str, str]
    problems: ComposeProblems
    read_file: ReadFile
    directory: Path  # in messages, the paths of files in this directory are relative to it
    name: str  # name of the stack; "" if it has none
    included: Mapping[Keys, Mapping[str, str]]  # variables of the objects from included files
    root: Path  # the directory of the first file, at which relative paths start
    is_on_disk: bool
    env_store: EnvStore
    shell: dict[str, str]  # the variables that are from no file
    origins: Mapping[tuple[Keys, str], None]  # each text with variables, and its place
    override_note: str = ""  # how to read the override file that Compose would have read

    def variables(self, section: Section) -> Mapping[str, str]:
        """Return the variables that a service, secret or config can use."""
        return self.included.get(section.keys, self.environment)

    def with_relative_mounts(self) -> "Project":
        """Return the project as it is stored and shown: absolute sources would mean the nodes'."""

        def restore(text: str, _: Keys) -> str:
            if isinstance(text, RelativeBindSource):
                return text.relative_to(self.root) + text.removeprefix(text.source)
            return text

        return msgspec.structs.replace(self, tree=yaml_document.map_strings(self.tree, restore))

    def path_exists(self, path: Path) -> bool:
        """Whether there is something at `path`, even if it cannot be read."""
        try:
            self.read_file(path)
        except OSError as error:
            return not isinstance(error, FileNotFoundError | NotADirectoryError)
        return True

    @property
    def notes(self) -> list[str]:
        """Return the notes for the user, each only once."""
        return list(self.problems.notes)

    @property
    def profiles(self) -> list[str]:
        """Return the profiles in the variable COMPOSE_PROFILES."""
        names = self.environment.get("COMPOSE_PROFILES", "").split(",")
        return [*filter(None, map(str.strip, names))]


class NoComposeFile(Invalid):
    """The directory has no project. `stack` is what COMPOSE_PROJECT_NAME names there, or ""."""

    def __init__(self, directory: Path, stack: str) -> None:
        super().__init__(f"there is no {USUAL_NAMES[0]} in {directory}: name the file with -f FILE")
        self.stack = stack


class LoadOptions(msgspec.Struct, frozen=True):
    """The compose files to read. Variables such as COMPOSE_FILE replace missing fields."""

    directory: Path  # relative paths start from this directory
    files: tuple[Path, ...] = ()
    env_files: tuple[Path, ...] = ()
    name: str = ""  # name of the stack
    is_on_disk: bool = True  # False: `directory` is a placeholder, as in the console
    stored: StackInputs | None = None  # stands in for missing env files
    overwrite_env: bool = False  # see `EnvStore`
    keep_env: bool = False
    is_leftover: bool = False  # `stored` is from a removed stack


def load_project(request: LoadOptions, outside: Mapping[str, str], read_file: ReadFile) -> Project:
    """Read the files of a stack, and merge them. Later files have priority.

    Variables come from `outside` (the environment of the process), or else from env files. Raises
    Invalid.
    """
    problems = ComposeProblems()
    read_file = functools.cache(read_file)  # a pipe, such as /dev/stdin, can be read only once
    reader = _Files(read_file, request, problems)
    files, override_note, environment = _locate(reader, request, outside, problems)
    directory = reader.env_store.root
    loader = _Loader(files=reader, environment=environment, problems=problems)
    name = request.name or environment.get(_NAME, "") or loader.name(files)
    loader.environment |= {_NAME: name} if name else {}
    if request.stored is not None and not request.is_on_disk:
        for service in {held.service for held in request.stored.held}:
            reader.restore_held(service, {**outside, _NAME: name})
        reader.restore_scopes(request.stored.scopes, loader.environment)
    trees = [tree for file in files for tree in loader.whole(file, directory)]
    return Project(
        tree=replace_dots_in_names(
            merging.with_default_build_context(merging.merge_files(trees), directory)
        ),
        environment=loader.environment,
        problems=problems,
        read_file=read_file,
        directory=request.directory,
        name=name,
        included=reader.included,
        root=directory,
        is_on_disk=request.is_on_disk,
        env_store=reader.env_store,
        shell=dict(outside),
        origins=reader.origins,
        override_note=override_note,
    )


def find_project_name(request: LoadOptions, outside: Mapping[str, str], read_file: ReadFile) -> str:
    """Return the name that `load_project` finds, for which the stored variables are then read."""
    if request.name:
        return request.name
    reader = _Files(read_file, request, problems := ComposeProblems())
    files, _, environment = _locate(reader, request, outside, problems)
    loader = _Loader(files=reader, environment=environment, problems=problems)
    return environment.get(_NAME, "") or loader.name(files)


def _locate(
    reader: "_Files", request: LoadOptions, outside: Mapping[str, str], problems: ComposeProblems
) -> tuple[tuple[Path, ...], str, dict[str, str]]:
    """Return the compose files, the note on an override file, and the variables for the files."""
    store, local = reader.env_store, list[EnvLine]()

    def variables(notes: ComposeProblems) -> dict[str, str]:
        lines = store.effective_lines(PROJECT, local if store.project_files else None)
        return {**evaluate_env(lines, outside, notes), **outside}

    environment, files, override_note = outside, request.files, ""
    if not files:  # .env can set COMPOSE_FILE
        local += reader.project_lines(_env_paths(reader, request, request.directory, outside))
        environment = variables(ComposeProblems())
        files = _chosen(reader, request.directory, environment, problems)
        if not environment.get("COMPOSE_FILE"):
            override_note = _override_note(reader, files[0], request.directory)
    files = tuple(file if file == STDIN else _absolute(request.directory, file) for file in files)
    store.root = request.directory if files[0] == STDIN else files[0].parent
    if request.files or store.root != request.directory:
        known = {line.name for line in local if line.text is not None}
        more = reader.project_lines(_env_paths(reader, request, store.root, environment))
        local += [line for line in more if line.name not in known]
    return files, override_note, variables(problems)


def _absolute(directory: Path, file: Path | str) -> Path:
    return Path(os.path.normpath(directory / file))


def _chosen(
    reader: "_Files", directory: Path, environment: Mapping[str, str], problems: ComposeProblems
) -> tuple[Path, ...]:
    """Return the files that COMPOSE_FILE names, or else the nearest one in or above `directory`."""
    separator = environment.get("COMPOSE_PATH_SEPARATOR") or ":"
    if named := [*filter(None, environment.get("COMPOSE_FILE", "").split(separator))]:
        return tuple(map(Path, named))
    for path in (above / name for above in (directory, *directory.parents) for name in USUAL_NAMES):
        if reader.exists(path):
            if path.parent != directory:
                problems.add_note((), f"the compose file is {path}")
            return (path,)
    raise NoComposeFile(directory, environment.get(_NAME, ""))


def _override_note(reader: "_Files", file: Path, directory: Path) -> str:
    """Name the override file beside `file`. It is not read unasked, as many are for development."""
    for name in (file.name, *USUAL_NAMES):
        if reader.exists(path := file.with_name(name.replace(".", ".override."))):
            first, second = (shlex.quote(display_path(each, directory)) for each in (file, path))
            return f"{second} is not read; to deploy with it, add: -f {first} -f {second}"
    return ""


def _env_paths(
    reader: "_Files", request: LoadOptions, directory: Path, outside: Mapping[str, str]
) -> list[Path]:
    """Return the env files in `request`, or else in COMPOSE_ENV_FILES, or else `directory`/.env."""
    named = request.env_files or tuple(
        map(Path, filter(None, outside.get("COMPOSE_ENV_FILES", "").split(",")))
    )
    if not named:
        is_off = outside.get("COMPOSE_DISABLE_ENV_FILE", "").lower() in ("1", "true")
        named = (directory / ".env",) if not is_off and reader.exists(directory / ".env") else ()
    return [_absolute(request.directory, file) for file in named]


class _Files:
    """Reads env files and compose files. Each compose file is parsed only once."""

    def __init__(
        self, read_file: ReadFile, request: LoadOptions, problems: ComposeProblems
    ) -> None:
        """In messages, the paths of files in the request's directory are relative to it."""
        self.are_on_disk = request.is_on_disk
        self.included: dict[Keys, Mapping[str, str]] = {}
        self.env_store = EnvStore(
            request.stored,
            overwrite=request.overwrite_env,
            keep=request.keep_env,
            is_leftover=request.is_leftover,
        )
        self.origins: dict[tuple[Keys, str], None] = {}
        self._read_file = read_file
        self._directory = request.directory
        self._problems = problems
        self._documents: dict[Path, list[Tree]] = {}
        self._includes = 0
        self._letters = 0

    def exists(self, path: Path) -> bool:
        """Whether there is a file at `path`, even if it cannot be read."""
        try:
            self._read_file(path)
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
            return False
        except OSError:
            return True
        return True

    def documents(self, path: Path) -> list[Tree]:
        """Return the YAML documents of a compose file. Raises Invalid."""
        if path not in self._documents:
            name = display_path(path, self._directory)
            text = read_text(self._read_file, path, name)
            self._documents[path] = found = yaml_document.load_yaml(text, name, self._problems)
            if len(found) > 1:
                why = "are merged; `docker stack deploy` reads the first alone"
                self._problems.add_verbose_note((), f"{name}: its {len(found)} documents {why}")
        return self._documents[path]

    def count_include(self, path: Path) -> None:
        """Count the included file `path`. Raises Invalid if there are more than INCLUDES_MAX."""
        self._includes += 1
        if self._includes > INCLUDES_MAX:
            name = display_path(path, self._directory)
            raise Invalid(f"{name}: files are included more than {INCLUDES_MAX} times")

    def count_letters(self, count: int) -> None:
        """Count the letters of a text with variables filled in.

        Raises Invalid if all such texts together have more than LETTERS_MAX.
        """
        self._letters += count
        if self._letters > LETTERS_MAX:
            limit = LETTERS_MAX >> 20
            raise Invalid(f"the files take more than {limit} MiB with their variables filled in")

    def project_lines(self, paths: Iterable[Path]) -> list[EnvLine]:
        """Return the lines of these env files. Those that are stored may be missing."""
        store, found = self.env_store, list[EnvLine]()
        if store.keeps_stored:
            return []
        for path in paths:
            if self.exists(path) or not (store.inputs and path.name in store.inputs.project_files):
                name = display_path(path, self._directory)
                lines = env_files.parse_lines(read_text(self._read_file, path, name), f"{name}: ")
                found += store.from_checkout(PROJECT, path, lines)
                store.project_files.append(path.name)
            else:  # it may have overridden the earlier files, which often have only defaults
                stored = store.effective_lines(PROJECT, None)
                names = {line.name for line in stored}
                found = [*(line for line in found if line.name not in names), *stored]
                store.missing.add(PROJECT)
        return found

    def restore_held(self, service: str, outside: Mapping[str, str]) -> None:
        """Give a service that a deployment has left out the variables that it had before."""
        held = self.env_store.held_lines(service, PROJECT)
        shell = {name: value for name, value in outside.items() if name not in held}
        lines = self.env_store.lines_for(service, PROJECT)
        self.included["services", service] = {**evaluate_env(lines, shell, self._problems), **shell}

    def restore_scopes(self, scopes: Mapping[str, Scope], outside: Mapping[str, str]) -> None:
        """Give the objects of a merged file the variables of the files that had included them."""
        for name, scope in scopes.items():
            keys = tuple(name.split(".", 1))
            own = self.included.get(keys, outside)
            for paths in scope:
                own = self.variables([self._directory / path for path in paths], own)
            self.included[keys] = own

    def variables(self, paths: Iterable[Path], outside: Mapping[str, str]) -> dict[str, str]:
        """Return the variables in `outside` and in the env files `paths`. `outside` has priority.

        Raises Invalid.
        """
        found: dict[str, str] = {}
        for path in paths:
            lines, _ = self.env_store.read(
                self._read_file, path, display_path(path, self._directory)
            )
            found |= evaluate_env(lines, outside, self._problems, found)
        return {**found, **outside}


def display_path(path: Path, directory: Path) -> str:
    """Return the path of a file for messages. It is relative if the file is in `directory`."""
    return str(path.relative_to(directory) if path.is_relative_to(directory) else path)


def evaluate_env(
    lines: Iterable[EnvLine],
    outside: Mapping[str, str],
    problems: ComposeProblems,
    earlier: Mapping[str, str] | None = None,
) -> dict[str, str]:
    """Return the variables that these lines set. Raises Invalid."""
    found = env_files.evaluate(lines, outside, earlier)
    for note in found.notes:
        problems.add_note((), note, is_urgent=True)  # each is about a value that has lost a part
    return found.values


class _Loader:
    """Reads compose files, all with the same variables."""

    def __init__(
        self,
        *,
        files: _Files,
        environment: Mapping[str, str],
        problems: ComposeProblems,
        above: tuple[Path, ...] = (),
        scope: Scope = (),
    ) -> None:
        """`environment`: the variables for the files. `above`: files that include these files."""
        self.environment = dict(environment)
        self._files = files
        self._problems = problems
        self._above = above
        self._scope = scope
        self._known: dict[tuple[Path, Path], list[Tree]] = {}

    def name(self, files: Iterable[Path]) -> str:
        """Return the last `name:` in `files` that is not empty, or "" if there is none."""
        found = ""
        for file in files:
            for tree in self._files.documents(file):
                if isinstance(text := tree.get("name"), str):
                    found = self._filled(text, ("name",)) or found
        return found

    def whole(self, file: Path, directory: Path) -> list[Tree]:
        """Return the documents of `file`, with everything that they extend and include.

        Paths are relative to `directory`.
        """
        if file in self._above:
            raise Invalid(f"{file}: includes itself, perhaps through other files")
        return [self._whole(dict(tree), file, directory) for tree in self._normal(file, directory)]

    def _whole(self, tree: Tree, file: Path, directory: Path) -> Tree:
        tree = merging.resolve_extends(
            tree,
            lambda other: self._normal(other, other.parent),
            directory / "-" if file == STDIN else file,
            self._problems,
        )
        includes = Section({"include": tree.pop("include", None)}, (), self._problems)
        included = [
            self._included(
                Section({"path": entry} if isinstance(entry, str) else entry, keys, self._problems),
                directory,
                (*self._above, file),
            )
            for entry, keys in includes.list_items("include")
        ]
        if not included:
            return tree
        result: Tree = {}
        for part in (*included, tree):
            merging.check_include_conflicts(result, part, self._problems)
            result = merging.merge_values(result, part)
        return merging.restore_merge_tags(result, tree)

    def _normal(self, file: Path, directory: Path) -> list[Tree]:
        def resolved(text: str, keys: Keys) -> str:
            text = self._filled(text, keys)
            if file.parent != directory and keys[2:] == ("extends", "file"):
                # A file that is not there is looked for beside `file`, as up to release 0.3.0.
                path = _absolute(directory, text)
                return str(path) if self._files.exists(path) else text
            return text

        if (file, directory) not in self._known:
            seen_from = PathResolver(
                directory, self.environment.get("HOME", ""), self._files.are_on_disk
            )
            self._known[file, directory] = [
                merging.normalize(yaml_document.map_strings(tree, resolved), seen_from)
                for tree in self._files.documents(file)
            ]
        return self._known[file, directory]

    def _filled(self, text: str, keys: Keys) -> str:
        missing: list[str] = []
        values: Mapping[str, str] = self.environment
        if not self._files.are_on_disk:
            values = self._files.included.get(keys[:2], values)
        try:
            filled = InterpolatedString(substitute(text, values, missing.append))
        except Invalid as error:
            self._problems.add(keys, str(error))
            return text
        if filled == text:
            return text
        self._files.count_letters(len(filled))
        filled.unset, filled.template, filled.origin = tuple(missing), str(text), (keys, str(text))
        self._files.origins[filled.origin] = None
        for name in missing:
            given = [line.name for line in self._files.env_store.chosen.get(PROJECT, ())]
            note_unset_variable(self._problems, name, keys, str(text), given)
        return filled

    def _included(self, entry: Section, directory: Path, above: tuple[Path, ...]) -> Tree:
        """Return the files in `entry`, an item of `include`, merged into one tree.

        These files can also use variables from their own env files.
        """
        files = [_absolute(directory, text) for text in entry.get_strings("path")]
        project_directory, named = (
            entry.get_string("project_directory"),
            entry.get_strings("env_file"),
        )
        entry.report_unknown_keys()
        if not files:
            entry.add_error("path", "is missing")
            return {}
        self._files.count_include(files[0])
        there = _absolute(directory, project_directory) if project_directory else files[0].parent
        env = [_absolute(directory, name) for name in named]
        usual = there / ".env"
        store = self._files.env_store
        is_present = self._files.exists(usual) and not store.ignores_optional(usual)
        if not env and (is_present or store.has_file(usual)):
            env = [usual]
        own = self._files.variables(env, self.environment)
        scope = (*self._scope, tuple(map(store.file_key, env)))
        loader = _Loader(
            files=self._files, environment=own, problems=self._problems, above=above, scope=scope
        )
        trees = (tree for file in files for tree in loader.whole(file, there))
        found = merging.with_default_build_context(merging.merge_files(trees), there)
        for kind in ("services", "secrets", "configs"):
            for name in Section(found.get(kind), (), ComposeProblems()).key_names():
                self._files.included.setdefault((kind, name), own)  # inner files come first
                store.scopes.setdefault(f"{kind}.{name}", scope)
        return found


def active_services(project: Project, profiles: Iterable[str]) -> Tree:
    """Return the services without a profile, and those with one of `profiles` ("*": all)."""
    wanted = set(profiles)
    services = project.tree.get("services") or {}
    if not isinstance(services, dict):
        return {}

    def is_active(service: Any) -> bool:
        own = service.get("profiles") if isinstance(service, dict) else None
        own = own.replace(",", " ").split() if isinstance(own, str) else own
        return not own or "*" in wanted or any(profile in own for profile in wanted)

    return {name: service for name, service in services.items() if is_active(service)}
