"""Finds the variables that an instruction can use: build arguments and the image's environment.

Does no I/O.
"""

from collections.abc import Iterable, Mapping

import msgspec

from worker.dockerfile.shell_lexer import ExpansionBudget, Variables

PROXIES = frozenset(
    name
    for plain in ("http_proxy", "https_proxy", "ftp_proxy", "no_proxy", "all_proxy")
    for name in (plain, plain.upper())
)


class ArgScope(msgspec.Struct, frozen=True, kw_only=True):
    """The build arguments at one place of a Dockerfile.

    - `given`: the values of `--build-arg`. Except for proxies, instructions can use them only after
      an ARG with the same name.
    - `shared`: values for FROM, and for an ARG without a default. They come from ARGs before the
      first FROM, or describe the platforms, such as TARGETARCH.
    - `declared`: names and values of the ARGs so far. In a stage, ARGs before the first FROM do not
      count.
    - `replaced`: names that got their last value from the image's environment, not from an ARG.
    - `budget`: shared by all scopes that come from this one.
    """

    given: Mapping[str, str | None] = {}
    shared: Mapping[str, str] = {}
    declared: Mapping[str, str | None] = {}
    replaced: frozenset[str] = frozenset()
    budget: ExpansionBudget = msgspec.field(default_factory=ExpansionBudget)

    def with_args(self, pairs: Iterable[tuple[str, str | None]]) -> "ArgScope":
        """Return the scope after an ARG with these names and defaults."""
        found, new = dict(self.declared), set()
        for name, default in pairs:
            if (value := self.resolve_value(name, default)) is None:
                found.setdefault(name, None)  # as in BuildKit, an earlier value stays
            else:
                found[name] = value
                new.add(name)
        return msgspec.structs.replace(self, declared=found, replaced=self.replaced - new)

    def resolve_value(self, name: str, default: str | None) -> str | None:
        """Return the value that an ARG with this name and default gets."""
        values = self.given.get(name), default, self.shared.get(name)
        return next((value for value in values if value is not None), None)

    def with_env_overrides(self, names: Iterable[str]) -> "ArgScope":
        """Return the scope after an ENV that sets `names`, or a FROM whose image sets them."""
        return msgspec.structs.replace(self, replaced=self.replaced | set(names))

    def for_new_stage(self) -> "ArgScope":
        """Return the scope in which a stage begins, unless it starts from another stage.

        It knows the ARGs before the first FROM.
        """
        known = {name: value for name, value in self.declared.items() if value is not None}
        return msgspec.structs.replace(self, shared={**self.shared, **known}, declared={})

    @property
    def effective_args(self) -> dict[str, str]:
        """Return the declared arguments that have a value and were not replaced by a later ENV."""
        return {
            name: value
            for name, value in self.declared.items()
            if value is not None and name not in self.replaced
        }

    def variables(self, environment: Iterable[str]) -> Variables:
        """Return the values of all variables that an instruction can use, such as `$name`, by name.

        If an ARG and an ENV have the same name, the last one with a value counts.
        """
        return Variables(
            {**self._proxies, **parse_env_lines(environment), **self.effective_args}, self.budget
        )

    def run_environment(self) -> dict[str, str]:
        """Return the variables that a RUN gets in addition to the image's environment.

        Programs read proxy variables in lower case or in capitals, so both are set.
        """
        proxies = {
            each: value
            for name, value in self._proxies.items()
            for each in (name.upper(), name.lower())
        }
        return {**self.effective_args, **proxies}

    @property
    def _proxies(self) -> dict[str, str]:
        """Return the proxies given with `--build-arg`, which need no ARG."""
        return {name: value for name in sorted(PROXIES) if (value := self.given.get(name))}


def parse_env_lines(environment: Iterable[str]) -> dict[str, str]:
    """Return `NAME=VALUE` lines as a dictionary."""
    return {name: value for name, _, value in (line.partition("=") for line in environment)}
