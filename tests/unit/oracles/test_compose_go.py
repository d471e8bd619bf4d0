"""Compares env files and variables with those of `docker compose`."""

import json
import random
import re
import subprocess
from pathlib import Path

import yaml

from common.compose import env_files, interpolation
from tests.support.paths import COMPOSE
from tests.support.seeds import for_seeds

OUTSIDE = {"SET": "v", "EMPTY": "", "ODD": "$SET '\"} #"}
NAMES = (*OUTSIDE, "UNSET", "V0")
WORDS = (*"a \t#=:é-", "b c", " #", "$$", "$ ", "\\n", "\\$", "\\\\", "\\x")


def some_text(rng: random.Random, more: tuple[str, ...] = (), depth: int = 2) -> str:
    def piece() -> str:
        name, kind = rng.choice(NAMES), rng.randrange(6 if depth else 5)
        if kind == 5:
            operator = rng.choice(("-", ":-", "+", ":+"))
            inner = some_text(rng, more, depth - 1)  # Only Shoal allows line breaks there.
            return f"${{{name}{operator}{inner}}}".replace("\n", "").replace("\\n", "")
        return {3: f"${name}", 4: f"${{{name}}}"}.get(kind) or rng.choice(WORDS + more)

    return "".join(piece() for _ in range(rng.randrange(4)))


def some_line(rng: random.Random, name: str) -> str:
    quote = rng.choice(("", "'", '"'))
    value = some_text(rng, ("\n", f"\\{quote}", "'\"".replace(quote, "")) if quote else ())
    if not quote:  # a comment would cut a variable off
        value = re.sub(r"\s+#", "#", value) if "{" in value else value
        value = "a" + value if value.strip()[:1] in ("", "#") else value  # see `env_files._value`
    before, equals = rng.choice(("", " ", "export ")), rng.choice(("=", "=", " = ", ": "))
    return f"{before}{name}{equals}{quote}{value}{quote}{rng.choice(('', '', ' ', ' # why'))}"


def by_compose(directory: Path, service: dict[str, object]) -> dict[str, str]:
    (directory / "c.yaml").write_text(json.dumps({"services": {"s": {"image": "a", **service}}}))
    command = [COMPOSE, "-p", "p", "-f", directory / "c.yaml", "config"]
    done = subprocess.run(command, env=OUTSIDE | {"HOME": str(directory)}, capture_output=True)
    assert done.stdout, done.stderr[-500:]
    found = yaml.load(done.stdout, yaml.BaseLoader)["services"]["s"]["environment"]
    return {name: value.replace("$$", "$") for name, value in found.items()}


def test_variables_are_filled_in_alike(tmp_path: Path) -> None:
    def check(seed: int) -> None:
        rng = random.Random(seed)
        texts = {f"V{n}": some_text(rng, ("'", '"', "\n")) for n in range(200)}
        theirs = by_compose(tmp_path, {"environment": texts})
        for name, text in texts.items():
            assert interpolation.substitute(text, OUTSIDE) == theirs[name], repr(text)

    for_seeds(check, 2)


def test_env_files_are_read_alike(tmp_path: Path) -> None:
    def check(seed: int) -> None:
        rng = random.Random(seed)
        lines = {f"V{n}": some_line(rng, f"V{n}") for n in range(200)}
        text = "\n".join(lines.values())
        (tmp_path / "e").write_text(text)
        ours, theirs = env_files.parse(text, OUTSIDE), by_compose(tmp_path, {"env_file": "e"})
        for name, line in lines.items():
            assert ours.values[name] == theirs[name], repr(line)

    for_seeds(check, 2)
