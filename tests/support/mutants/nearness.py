"""Guesses which test files are about a module. The guess decides only what runs first."""

import re
from collections.abc import Collection, Mapping
from pathlib import PurePath


def rank_files(module: str, tests: Mapping[str, str], changed: Collection[str]) -> dict[str, int]:
    """Return the place of each of `tests`, which has their texts. The nearest has place 0."""
    dotted = module.removesuffix(".py").replace("/", ".")
    package, _, name = dotted.rpartition(".")
    imports = re.compile(rf"from {package}(\.{name} import| import .*\b{name}\b)")
    directories = set(PurePath(module).parent.parts)

    def nearness(file: str) -> int:
        path, text = PurePath(file), tests[file]
        return (
            6 * (file in changed)
            + 4 * bool(imports.search(text))
            + 3 * len(_words(name) & _words(path.stem))
            + 2 * ("simulated_cluster" in text)  # it runs most of the product
            + len(directories.intersection(path.parent.parts))
        )

    files = sorted(tests, key=lambda file: (-nearness(file), file))
    return {file: place for place, file in enumerate(files)}


def _words(name: str) -> set[str]:
    return {word.removesuffix("s") for word in name.split("_")}
