"""Decides who may change a stack's stored variables unasked. Does no I/O.

Each value remembers its caller, and the full path of its file. A file that another person or
checkout has under the same name is mostly one for development. A role's values
are its own in any directory, because each CI job may get a new directory.
"""

import posixpath
import re
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from common.model.deployment import VARIABLE, Loss
from common.model.stack_inputs import (
    MARK_LENGTH,
    PROJECT,
    EnvFile,
    EnvVariable,
    StackInputs,
    value_mark,
    variables_by_place,
)

_UNKNOWN = "unknown:an earlier deployment"  # no caller has this name
_MARKS_MAX = 32
_KEEP = "to deploy with the stored values, add: --keep-env"


class Sending(NamedTuple):
    """The variables of one deployment. `caller` is a result of `caller_key`."""

    caller: str
    inputs: StackInputs
    text: str = ""  # the compose file, with its references to variables
    is_role: bool = False  # the role deploy
    in_git: Collection[str] = ()  # full paths of env files whose sent and stored lines git has


def with_sources(inputs: StackInputs) -> StackInputs:
    """Add the paths of the files, which commands of release 0.5.0 do not send."""
    if any(file.sources for file in inputs.files):
        return inputs
    files = (replace(file, sources=_usual_paths(inputs, file.path)) for file in inputs.files)
    return replace(inputs, files=tuple(files))


def _usual_paths(inputs: StackInputs, key: str) -> tuple[str, ...]:
    names = inputs.project_files if key == PROJECT else (key,)
    return tuple(posixpath.normpath(posixpath.join(inputs.directory, name)) for name in names)


def with_origins(
    stored: StackInputs, history: Sequence[Sending], sent: StackInputs, *, is_complete: bool
) -> StackInputs:
    """Give the values that release 0.5.0 has stored the origin that the history shows.

    `history` begins with the oldest deployment. If it `is_complete`, that was the first.
    """
    places = [variables_by_place(past.inputs) for past in history]
    checkouts = {(past.caller, past.inputs.directory) for past in history}
    sent_lines = variables_by_place(sent)

    def complete(key: str, line: EnvVariable) -> EnvVariable:
        if line.stored_by:
            return line
        for index, past in enumerate(history):
            earlier = places[index].get((key, line.name))
            if earlier is None or earlier.text != line.text:
                continue
            if index == 0 and not is_complete and len(checkouts) > 1:
                break
            paths = _usual_paths(past.inputs, key)
            # Only the names of the files were stored, so --env-file may have led elsewhere.
            exact = sent_lines.get((key, line.name), line).source
            if exact and paths == _usual_paths(sent, key):
                return replace(line, stored_by=past.caller, source=exact)
            return replace(line, stored_by=past.caller, source=paths[-1] if paths else "")
        return replace(line, stored_by=_UNKNOWN)

    files = []
    for file in stored.files:
        lines = tuple(complete(file.path, line) for line in file.variables)
        files.append(replace(file, variables=lines))
    return replace(stored, files=tuple(files))


def to_store(stored: StackInputs, sent: Sending, *, overwrite: bool) -> StackInputs:
    """Return the sent variables with their origins.

    An equal value keeps the one that it has, unless the sender's file is to `overwrite` it.
    """
    before = variables_by_place(stored)

    def with_origin(file: EnvFile, line: EnvVariable) -> EnvVariable:
        if overwrite and line.source and not line.stored_by:
            return replace(line, stored_by=sent.caller)
        old = before.get((file.path, line.name))
        if old is not None and (old.text, old.is_pinned) == (line.text, line.is_pinned):
            return replace(line, source=old.source, stored_by=old.stored_by)
        if line.is_pinned:
            return replace(line, source="", stored_by=sent.caller)
        source = line.source or next(reversed(file.sources), "")
        return replace(line, source=source, stored_by=sent.caller)

    files = (
        EnvFile(path=file.path, variables=tuple(with_origin(file, v) for v in file.variables))
        for file in sent.inputs.files
    )
    return replace(sent.inputs, files=tuple(files))


def overruled_values(stored: StackInputs, sent: StackInputs) -> dict[str, tuple[str, ...]]:
    """Return `StackInputs.overruled` for `sent`, by which an outdated env file is recognized.

    A pin from before release 0.8.0 has no entry until a checkout reports the value of its file.
    """
    before: dict[str, list[EnvVariable]] = {}
    for line in variables_by_place(stored).values():
        before.setdefault(line.name, []).append(line)
    found = {}
    for pin in (line for line in variables_by_place(sent).values() if line.is_pinned):
        lines = before.get(pin.name, [])
        is_known = pin.name in stored.overruled or pin.name in sent.overruled
        if is_known or not any(line.is_pinned for line in lines):
            marks = [*stored.overruled.get(pin.name, ()), *sent.overruled.get(pin.name, ())]
            marks += [value_mark(line.text) for line in lines if line.text != pin.text]
            marks = list(dict.fromkeys(mark[:MARK_LENGTH] for mark in marks))
            del marks[_MARKS_MAX // 2 : -_MARKS_MAX // 2]  # files tend to have the first values
            found[pin.name] = tuple(marks)
    return found


def without_origins(inputs: StackInputs) -> StackInputs:
    """Return `inputs` without its options, and without the sources and authors of its values."""
    files = []
    for file in inputs.files:
        lines = tuple(replace(line, source="", stored_by="") for line in file.variables)
        files.append(EnvFile(path=file.path, variables=lines))
    return replace(inputs, files=tuple(files), options=None, overruled={})


def keep_unused(stored: StackInputs, sent: Sending) -> StackInputs:
    """Return the sent variables with those of others that no service needs any more.

    A checkout leaves these out, but the stack may have their only copy.
    """
    files = {file.path: file for file in sent.inputs.files}
    present = variables_by_place(sent.inputs)
    words = _words(sent.text)
    untrusted = set(sent.inputs.untrusted)
    for old in stored.files:
        if old.path != PROJECT and old.path in files:
            continue
        usual = EnvFile(path=old.path, sources=_usual_paths(sent.inputs, old.path))
        file = files.get(old.path, usual)
        kept = [
            line
            for line in old.variables
            if (old.path, line.name) not in present
            and not _is_from(line, file.sources, stored, sent)
            and not (old.path == PROJECT and (line.is_pinned or line.name in words))
        ]
        if kept:
            files[old.path] = replace(file, variables=(*kept, *file.variables))
            untrusted |= {line.name for line in kept}.intersection(stored.untrusted)
    ordered = tuple(files[path] for path in sorted(files))
    return replace(sent.inputs, files=ordered, untrusted=tuple(sorted(untrusted)))


def find_losses(last: Sending, sent: Sending, changed_in_services: Collection[str]) -> list[Loss]:
    """Return what `sent` would do to values that are not its own, once for each name.

    `last` has the stored variables with their origins.
    """
    losses: dict[str, Loss] = {}
    for file in sent.inputs.files:
        for name, text in _file_losses(file, last, sent, changed_in_services):
            losses.setdefault(name, Loss(kind=VARIABLE, subject=name, text=text, keep=_KEEP))
    return [losses[name] for name in sorted(losses)]


def _file_losses(
    file: EnvFile, last: Sending, sent: Sending, changed_in_services: Collection[str]
) -> Iterator[tuple[str, str]]:
    stored = variables_by_place(last.inputs)
    before = {name: line for (key, name), line in stored.items() if key == file.path}
    after = {line.name: line for line in file.variables}
    shown = ", ".join(file.sources) or "this checkout"
    for name, old in before.items():
        new = after.get(name)
        # `stack env` sets a pin, and only --overwrite-env takes it away.
        if old.is_pinned or (new is not None and (new.is_pinned or new.text == old.text)):
            continue
        paths = (new.source,) if new is not None and new.source else file.sources
        if _may_change(old, paths, last, sent):
            continue
        if new is None:
            yield name, f"{name} is removed, as {shown} lacks it; {_origin(old)}"
        else:
            yield name, f"{name} gets the value from {new.source or shown}; {_origin(old)}"

    elsewhere = {name: line for (key, name), line in stored.items() if key != PROJECT}
    is_foreign = _is_foreign(file, list(before.values()), last, sent)
    new_words = _words(sent.text) - _words(last.text)
    for name, new in after.items():
        if name in before or new.is_pinned or new.text is None:
            continue
        other = elsewhere.get(name)
        if other is not None and name in changed_in_services and not _is_near(other, sent):
            yield name, f"{name} gets the value from {new.source or shown}; {_origin(other)}"
        elif is_foreign and new_words.isdisjoint((name, posixpath.basename(new.source))):
            why = "the stack's variables are not from that file"
            yield name, f"{name} is added from {new.source or shown}; {why}"


def _is_foreign(file: EnvFile, stored: list[EnvVariable], last: Sending, sent: Sending) -> bool:
    """Whether new lines in `file` are more likely a developer's settings than the stack's."""
    falls_back = any(_falls_back(line, file.sources, last.inputs, sent) for line in stored)
    if sent.is_role and not falls_back:  # CI writes its file for the deployment
        return False
    if from_files := [line for line in stored if not line.is_pinned]:
        return not any(_may_change(line, file.sources, last, sent) for line in from_files)
    if file.sources and all(path in sent.in_git for path in file.sources):
        return False
    return (last.caller, last.inputs.directory) != (sent.caller, sent.inputs.directory)


def _may_change(line: EnvVariable, paths: Collection[str], last: Sending, sent: Sending) -> bool:
    """Whether the files at `paths` may change or remove the stored `line` unasked."""
    if _is_from(line, paths, last.inputs, sent):
        return True
    name = posixpath.basename(line.source)
    if any(name in ("", posixpath.basename(path)) for path in paths if path in sent.in_git):
        return True
    # An env file of the same name may be a colleague's copy; one of another name was chosen.
    is_choice = any(_is_named(path, sent) and posixpath.basename(path) != name for path in paths)
    is_same_checkout = (last.caller, last.inputs.directory) == (sent.caller, sent.inputs.directory)
    is_own = line.stored_by == sent.caller and (is_same_checkout or _is_near(line, sent))
    return is_choice and is_own


def _is_named(path: str, sent: Sending) -> bool:
    """Whether --env-file has led to `path`. Its paths can be relative to another directory."""
    named = sent.inputs.options.env_files if sent.inputs.options is not None else ()
    if path == posixpath.join(sent.inputs.directory, ".env"):
        return False  # it is mostly one for development
    return posixpath.basename(path) in map(posixpath.basename, named)


def _is_from(line: EnvVariable, paths: Collection[str], stored: StackInputs, sent: Sending) -> bool:
    """Whether the sender has stored `line` from one of `paths`, or from an earlier job's file."""
    if line.stored_by != sent.caller:
        return False
    if line.source in paths:
        return True
    if not sent.is_role or _falls_back(line, paths, stored, sent):
        return False
    names = {posixpath.basename(path) for path in paths}
    is_same_name = not line.source or posixpath.basename(line.source) in names
    # Any other name has been chosen, also by a command of release 0.5.0, which sends no options.
    return is_same_name or bool(names - {".env"}) or any(_is_named(path, sent) for path in paths)


def _falls_back(
    line: EnvVariable, paths: Collection[str], stored: StackInputs, sent: Sending
) -> bool:
    """Whether the checkout's .env takes the place of a file that --env-file has named."""
    if stored.options is None or set(paths) != {posixpath.join(sent.inputs.directory, ".env")}:
        return False
    # The names are relative to the directory of an earlier job.
    ends = (name.rpartition("../")[2] for name in stored.options.env_files if name != ".env")
    return any(line.source.endswith(f"/{end}") for end in ends)


def _is_near(line: EnvVariable, sent: Sending) -> bool:
    """Whether the sender has stored `line` from the same checkout."""
    prefix = sent.inputs.directory.rstrip("/") + "/"
    return line.stored_by == sent.caller and (line.source.startswith(prefix) or sent.is_role)


def _origin(line: EnvVariable) -> str:
    caller = line.stored_by.partition(":")[2] or "somebody"
    if not line.source:
        return f"{caller} has stored it"
    return f"{caller} has stored it from {line.source}"


def _words(text: str) -> set[str]:
    """Return the names of variables and files that a compose file may mention."""
    return {*re.findall(r"\w+", text), *re.findall(r"[\w.-]+", text)}
