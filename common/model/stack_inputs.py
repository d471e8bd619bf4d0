"""What a stack's specs were made from, so that they can be made again without its env files."""

import hashlib

from common.model.base import Model

PROJECT = ""  # stands for the path of .env or --env-file, whose variables the compose files use
COPIED_FROM = "stack "  # begins the source of a copy from another stack, before its name
MARK_LENGTH = 4
Scope = tuple[tuple[str, ...], ...]  # the env files of each `include`, from the outermost


class EnvVariable(Model, frozen=True, kw_only=True):
    """One line of an env file.

    `text` can refer to other variables, so $$ is a dollar sign. Without it, the value is that of
    the shell; or, if the variable is pinned, there is none. Only the caller `stored_by` may change
    the value unasked, and only from the file `source`.
    """

    name: str
    text: str | None = None
    is_pinned: bool = False  # by `stack env`; the files of a checkout do not change it
    source: str = ""  # full path of the file, on the computer that has sent it
    stored_by: str = ""  # set by the leader

    def __repr__(self) -> str:
        return f"Variable(name={self.name!r})"


class EnvFile(Model, frozen=True, kw_only=True):
    path: str  # relative to the project's directory, or PROJECT
    variables: tuple[EnvVariable, ...] = ()
    sources: tuple[str, ...] = ()  # only in requests: full paths of the files that were read


class HeldVariable(Model, frozen=True, kw_only=True):
    """A variable's old value, which one service still uses.

    A deployment of other services has changed the variable. This service was not part of it, and
    gets the new value with its own next deployment.
    """

    service: str  # as in the compose file
    path: str  # as in `EnvFile`
    name: str
    text: str | None = None  # as in `EnvVariable`
    is_unset: bool = False

    def __repr__(self) -> str:
        return f"HeldVariable(name={self.name!r})"


class EarlierFiles(Model, frozen=True, kw_only=True):
    """The files of the `services` that a deployment with other files has left out."""

    services: tuple[str, ...] = ()  # their keys in the compose file
    files: tuple[str, ...] = ()
    env_files: tuple[str, ...] = ()


class ContentOptions(Model, frozen=True, kw_only=True):
    """The options of `stack deploy` that have chosen the content of a stack.

    Paths are relative to the directory in which the command ran, or to the project's if that is
    elsewhere.
    """

    files: tuple[str, ...] = ()
    env_files: tuple[str, ...] = ()
    profiles: tuple[str, ...] = ()
    build_all: bool = False
    keeps_other_services: bool = False  # --no-prune
    is_untrusted: bool = False  # the role deploy has changed them
    earlier: EarlierFiles | None = None  # see cli/deploy/partial_options.py


class Approval(Model, frozen=True, kw_only=True):
    """What holders of `deploy` with these rights have chosen. See `manager/access/approvals.py`."""

    stacks: tuple[str, ...]
    env_from: tuple[str, ...] = ()
    items: tuple[str, ...] = ()


class StackInputs(Model, frozen=True, kw_only=True):
    """The env files of a stack, and its compose file with the references to their variables."""

    files: tuple[EnvFile, ...] = ()
    project_files: tuple[str, ...] = ()  # names of the files that PROJECT was last read from
    template: str | None = None  # "": the same as the stack's source; None: not known
    directory: str = "/"  # the project's directory in the paths of `template`
    shell: dict[str, str] = {}  # what `template` took from the shell; checkouts do not use it
    scopes: dict[str, Scope] = {}  # of the objects from included files, such as services.db
    fixed: dict[str, str] = {}  # variables whose values are part of `template`, and at which key
    limited_to: tuple[str, ...] | None = None  # the stacks of the role that has written `template`
    # What the role deploy has stored; in answers and requests, what the client has not approved
    untrusted: tuple[str, ...] = ()  # variables
    untrusted_paths: tuple[str, ...] = ()  # mounted paths with a choice of --path
    approvals: tuple[Approval, ...] | None = None  # only in the store; None: not noted
    options: ContentOptions | None = None  # None: not known; in a request: as before
    build_digests: dict[str, dict[str, str]] = {}  # see cli/deploy/build_settings.py
    build_variables: tuple[str, ...] = ()  # those that have given a build argument a value
    # For each pinned variable, this has the `value_mark` of each value that the pin has overridden.
    overruled: dict[str, tuple[str, ...]] = {}
    held: tuple[HeldVariable, ...] = ()  # checkouts do not use them

    def __repr__(self) -> str:
        return f"StackInputs({len(self.files)} files)"


def value_mark(text: str | None) -> str:
    """Return a digest that tells a few values apart, and is too short to confirm a guessed one."""
    return hashlib.sha256(repr(text).encode()).hexdigest()[:MARK_LENGTH]


def changed_variable_names(old: StackInputs, new: StackInputs) -> list[str]:
    """Return the names of the variables that differ."""
    return sorted({name for _, name, _, _ in _lines(old) ^ _lines(new)})


def variables_by_place(inputs: StackInputs) -> dict[tuple[str, str], EnvVariable]:
    """Return the line that counts for each file and name."""
    return {(file.path, line.name): line for file in inputs.files for line in file.variables}


def stored_lines(service: str, inputs: StackInputs) -> dict[tuple[str, str], HeldVariable]:
    """Return the values that `service` would get from a deployment, for each file and name."""
    texts = {
        place: line.text
        for place, line in variables_by_place(inputs).items()
        if line.text is not None or not line.is_pinned
    }
    texts |= {(PROJECT, name): value.replace("$", "$$") for name, value in inputs.shell.items()}
    return {
        (path, name): HeldVariable(service=service, path=path, name=name, text=text)
        for (path, name), text in texts.items()
    }


def lines_in_use(service: str, inputs: StackInputs) -> dict[tuple[str, str], HeldVariable]:
    """Like `stored_lines`, with the earlier values that `service` keeps."""
    held = {(line.path, line.name): line for line in inputs.held if line.service == service}
    return stored_lines(service, inputs) | held


def _lines(inputs: StackInputs) -> set[tuple[str, str, str | None, bool]]:
    return {
        (file.path, line.name, line.text, line.is_pinned)
        for file in inputs.files
        for line in file.variables
    }
