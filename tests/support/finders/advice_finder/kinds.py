"""The kinds of advice: each command that a finding of `why` can offer, with its flags."""

from collections.abc import Iterable
from itertools import takewhile

from tests.support import advised_commands
from tests.support.finders.advice_finder.reading import Words
from tests.support.product_source import sources

_ADVISERS = (
    "manager/diagnosis/",
    "manager/acme/remedies.py",
    "manager/acme/https_checks.py",
    "manager/queries/group_majority.py",
    "manager/volume_rules/remedies.py",
    "manager/volume_rules/newer_copies.py",
    "manager/volume_rules/spare_volumes.py",
)
_WITHOUT_SUBCOMMAND = ("why", "top", "check", "incidents")


def all_kinds() -> set[str]:
    """Return the kinds in the product's source, such as "service update --force"."""
    return {
        kind
        for path, source in sources()
        if path.startswith(_ADVISERS)
        for advised in advised_commands.in_python(source)
        if advised.is_whole and (kind := _kind(advised.words))
    }


def kinds_of(commands: Iterable[Words], kinds: set[str]) -> set[str]:
    """Return those of `kinds` that `commands` are of. The source does not show all flags."""
    found = set()
    for words in commands:
        fitting = [kind for kind in kinds if _fits(kind.split(), _kind(words).split())]
        found.update(sorted(fitting, key=len)[-1:])
    return found


def _fits(kind: list[str], command: list[str]) -> bool:
    return kind[:2] == command[:2] and set(kind) <= set(command)


def _kind(words: Words) -> str:
    name = words[:1] if words[0] in _WITHOUT_SUBCOMMAND else words[:2]
    flags = (word for word in words if word.startswith("--"))
    return " ".join((*takewhile(lambda word: word[0].isalpha(), name), *flags))
