"""Compares what Docker and Shoal have shown. Does no I/O."""

import re
from typing import Any, NamedTuple


class Intended(NamedTuple):
    """A difference that is no fault: patterns for the case's text, and for the difference."""

    why: str
    case: str
    difference: str


# docs/compatibility.md lists these for users.
INTENDED = (
    Intended("new directories can be entered by all who may read them",
             "--chmod=644", r"Docker: 644 \S+ directory; Shoal: 755 "),
    Intended("`ADD --chown` also owns the directories that an archive only implies",
             r"ADD .*--chown", r"/(i|j|a|n): Docker: (\d+) 0:\d+ directory; Shoal: \2 "),
    Intended("directories that an archive only implies inherit the setgid bit, as others do",
             "ADD ", r"Docker: 755 \S+ directory; Shoal: 2755 "),
    Intended("a pattern of `--exclude` may begin with a slash", "--exclude=/", ""),
    Intended("`--exclude` also applies to a file that is itself a source",
             r"--exclude=\S+ (?!\S*\b[adeos][/.]* \S+\n|\. \S+\n)", "Shoal: None"),
    Intended("the image's `WorkingDir` is a clean path",
             "WORKDIR", r"WorkingDir: Docker: [^;]*(//|/\.\.|\w/;)"),
    Intended("several files need a directory as target; Docker keeps only the last",
             "", "Docker: None; Shoal: .*more than one source file"),
    Intended("a file of an archive does not replace a directory",
             "ADD ", "Docker: None; Shoal: .*cannot overwrite directory"),
    Intended("a copied directory follows a link of the image; Docker fails",
             "ln -s", "Docker: .*cannot copy to non-directory.*; Shoal: None"),
    Intended("a directory of an archive follows a link of the image; Docker replaces the link",
             r"(?s)ln -s .*\nADD [^\n]*\.tar", r"^build \d: /"),
)  # fmt: skip


def differences(text: str, docker: dict[str, Any], shoal: dict[str, Any]) -> list[str]:
    """Return the differences that are not intended. The words of errors do not count."""
    found = []
    for step, right in docker.items():
        seen = shoal[step]
        if "error" in right and "error" in seen:
            continue
        names = {"error"} if "error" in right | seen else right.keys() | seen.keys()
        found += [
            f"{step}: {name}: Docker: {right.get(name)}; Shoal: {seen.get(name)}"
            for name in sorted(names)
            if right.get(name) != seen.get(name)
        ]
    allowed = [one.difference for one in INTENDED if re.search(one.case, text)]
    return [line for line in found if not any(re.search(one, line) for one in allowed)]
