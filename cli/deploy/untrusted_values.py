"""Stops a command in which the variables of another holder would act with this user's rights.

Errors and notes can quote values, and others may read the log of a CI job. So the refusal takes
their place.
"""

import contextlib
import re
from collections.abc import Iterator, Mapping

from cli.client.client import Client
from cli.output import format as fmt
from common.compose.env_store import stored_env_lines
from common.compose.project import LoadOptions, Project
from common.compose.untrusted_variables import shell_reads, unsafe_uses
from common.errors import Invalid

_LISTED_USES_MAX = 10
_QUOTED_CHARACTERS = 12


@contextlib.contextmanager
def hiding_shell(request: LoadOptions, shell: Mapping[str, str]) -> Iterator[None]:
    """Replace an error of loading that quotes the `shell`, as ${UNSET:?$KEY} makes it do."""
    try:
        yield
    except Invalid as error:
        if (stored := request.stored) is None:
            raise
        lines = (line for file in stored.files for line in stored_env_lines(file))
        texts = (line for line in lines if line.name in stored.untrusted and line.text)
        quoted = [name for name, value in shell.items() if _quotes(str(error), value)]
        if uses := shell_reads(texts, quoted):
            raise _refusal(request.name, uses) from None
        raise


@contextlib.contextmanager
def checked(client: Client | None, project: Project) -> Iterator[None]:
    """Raise Invalid after the block, which reads the services' env files, if approval is needed."""
    try:
        yield
    finally:
        uses = unsafe_uses(project, is_admin=True)
        if uses and client is not None and client.get("/shoal/whoami")["Role"] != "admin":
            uses = unsafe_uses(project, is_admin=False)
        if uses:
            project.problems.notes.clear()
            raise _refusal(project.name, uses) from None


def _quotes(message: str, value: str) -> bool:
    """Messages shorten values, escape their line breaks, and normalize them as paths."""
    words = re.findall(r"\w{6,}", value) or value.split()
    return any(word[:_QUOTED_CHARACTERS] in message for word in words)


def _refusal(stack: str, uses: Mapping[str, str]) -> Invalid:
    texts = sorted(f"{name} {use}" for name, use in uses.items())
    listed = fmt.replace_control_chars(", ".join(texts[:_LISTED_USES_MAX]))
    if len(texts) > _LISTED_USES_MAX:
        listed += f" and {len(texts) - _LISTED_USES_MAX} more"
    return Invalid(
        f"the role deploy has stored variables that need your approval: {listed}; check them "
        f"with `shoal stack env get {stack} NAME`, then add --trust-env"
    )
