"""Accepts options and command names in the form of the docker command.

Docker accepts --init=true and --sig-proxy=false, but click accepts only --FLAG and --no-FLAG.
"""

from collections.abc import Sequence

import click

from common.docker import value_syntax

# Docker's other names for the commands of a group. The real names of commands have priority.
_OTHER_NAMES = {"list": "ls", "ps": "ls", "remove": "rm", "up": "deploy", "down": "rm"}


def normalize_arguments(command: click.Command, words: Sequence[str]) -> list[str]:
    """Return `words`, the arguments of `command`, in click's form."""
    if isinstance(command, click.Group) and words:
        name = words[0] if words[0] in command.commands else _OTHER_NAMES.get(words[0], "")
        if name in command.commands:
            return [name, *normalize_arguments(command.commands[name], words[1:])]
    options = {
        name: param
        for param in command.params
        if isinstance(param, click.Option)
        for name in (*param.opts, *param.secondary_opts)
    }
    is_mixed = command.allow_interspersed_args
    ends_early = not command.context_settings.get("allow_interspersed_args", is_mixed)
    left, result = list(words), list[str]()
    while left:
        word = left.pop(0)
        if word == "--" or (ends_early and not word.startswith("-")):
            return [*result, word, *left]
        name, equals, value = word.partition("=")
        option = options.get(name)
        wanted = value_syntax.parse_bool(value)
        if option is not None and option.is_flag and wanted is not None:
            opposite = option.opts if name in option.secondary_opts else option.secondary_opts
            result += [name] if wanted else opposite[:1]
            continue
        if value and name[:1] == "-" and name[:2] != "--" and option_takes_value(name, options):
            result += [name, value]  # click would take "=80" as the value of -p=80
            continue
        result.append(word)
        if left and not equals and option_takes_value(word, options):
            result.append(left.pop(0))
    return result


def option_takes_value(word: str, options: dict[str, click.Option]) -> bool:
    """Whether the option `word` takes the next word as its value, as in --name web and -e A=b."""
    if not word.startswith("-"):
        return False
    if word.startswith("--"):
        return word in options and not options[word].is_flag
    for place, letter in enumerate(word[1:], 2):
        option = options.get(f"-{letter}")
        if option is not None and not option.is_flag:
            return place == len(word)
    return False
