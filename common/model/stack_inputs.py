"""What a stack's specs were made from, so that they can be made again without its env files."""

from common.model.base import Model

PROJECT = ""  # stands for the path of .env or --env-file, whose variables the compose files use
Scope = tuple[tuple[str, ...], ...]  # the env files of each `include`, from the outermost


class EnvVariable(Model, frozen=True, kw_only=True):
    """One line of an env file.

    `text` can refer to other variables, so $$ is a dollar sign. Without it, the value is that of
    the shell; or, if the variable is pinned, there is none.
    """

    name: str
    text: str | None = None
    is_pinned: bool = False  # by `stack env`; the files of a checkout do not change it

    def __repr__(self) -> str:
        return f"Variable(name={self.name!r})"


class EnvFile(Model, frozen=True, kw_only=True):
    path: str  # relative to the project's directory, or PROJECT
    variables: tuple[EnvVariable, ...] = ()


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
    untrusted: tuple[str, ...] = ()  # variables that the role deploy has stored

    def __repr__(self) -> str:
        return f"StackInputs({len(self.files)} files)"


def changed_variable_names(old: StackInputs, new: StackInputs) -> list[str]:
    """Return the names of the variables that differ."""
    before, after = (
        {(file.path, one) for file in inputs.files for one in file.variables}
        for inputs in (old, new)
    )
    return sorted({one.name for _, one in before ^ after})
