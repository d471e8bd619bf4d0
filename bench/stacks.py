"""Measures the time and memory for reading compose files, env files and templates.

    python -m bench.stacks

Each kind of input is read in three sizes, each ten times as large as the one before. Time and
memory should not grow by more than a factor of ten. The last lines are for inputs that exceed a
limit, and should be refused at once.
"""

import contextlib
import time
import tracemalloc
from collections.abc import Callable
from pathlib import Path

from common.compose import env_files, project, stack_spec
from common.compose.interpolation import substitute
from common.docker.go_template import BadTemplate, RenderBudget, Template
from common.errors import Invalid

SIZES = (10, 100, 1000)  # numbers of services; a typical file has about ten

SERVICE = """
  s{0}:
    <<: *shared
    image: registry.example.com/app{0}:${{TAG:-1}}
    command: ["serve", "--port", "80{0}"]
    environment: {{NAME: s{0}, URL: "http://s{0}/${{TAG:-1}}", LEVEL: info}}
    depends_on: [s0]
    ports: ["{1}:80"]
    volumes: [data:/data, "./conf{0}:/etc/app:ro"]
    healthcheck: {{test: [CMD, check], interval: 10s, retries: 3}}
    deploy:
      replicas: 2
      resources: {{limits: {{memory: 64m}}}}
      placement: {{constraints: [a==b]}}
"""


def compose_file(services: int) -> str:
    """Return a compose file with this number of services."""
    head = "x-shared: &shared {init: true, logging: {options: {max-size: 10m}}}\n"
    body = "".join(SERVICE.format(number, 20_000 + number) for number in range(services))
    return f"{head}services:{body}volumes: {{data: {{}}}}\n"


def read_stack(text: str) -> None:
    """Turn a compose file into a stack for the managers, and into the output of `stack config`."""

    def read_file(path: Path) -> bytes:
        if path.name != "compose.yaml":
            raise FileNotFoundError(2, "No such file or directory")
        return text.encode()

    request = project.LoadOptions(directory=Path("/p"), files=(Path("compose.yaml"),))
    found = project.load_project(request, {}, read_file)
    stack_spec.convert_stack(found, "s")
    stack_spec.render_yaml(found)


def read_env(text: str) -> None:
    """Read an env file."""
    env_files.parse(text, {"HOME": "/root"})


def env_file(variables: int) -> str:
    """Return an env file with this number of variables, each of which uses $HOME."""
    lines = [f'NAME{n}="value {n} of $HOME" # why' for n in range(variables)]
    return "\n".join(lines)


def render(text: str) -> None:
    """Parse a template, and replace its fields."""
    Template(text, budget=RenderBudget(10**7, 10**9)).render(
        {"Name": "web", "Labels": {"tier": "front"}}
    )


def template(actions: int) -> str:
    """Return a template with this number of blocks."""
    return '{{if eq .Name "web"}}{{index .Labels "tier"}}{{else}}{{.Name}}{{end}} ' * actions


def fill_in(text: str) -> None:
    """Replace the variables in one text."""
    substitute(text, {"A": "a"})


MEASURED: list[tuple[str, Callable[[int], str], Callable[[str], None], int]] = [
    ("compose file, services", compose_file, read_stack, 1),
    ("env file, variables", env_file, read_env, 10),
    ("template, blocks", template, render, 10),
    ("text, variables", lambda count: "${B:-${A}}" * count, fill_in, 10),
]
REFUSED: list[tuple[str, str, Callable[[str], None]]] = [
    ("compose file of 4 MiB", f"services: {{a: {{image: {'a' * (4 << 20)}}}}}", read_stack),
    ("100,001 values", f"x-a: [{'1,' * 100_000}]\nservices: {{a: {{image: a}}}}", read_stack),
    ("101 levels of values", f"x-a: {'[' * 101}{']' * 101}", read_stack),
    ("billions of values by aliases", "", read_stack),
    ("22 defaults in each other", "${B:-" * 22 + "}" * 22, fill_in),
    ("text of more than 1 MiB", "$A" * (1 << 20) + "a" * 100, fill_in),
]


def bomb() -> str:
    """Return a short compose file whose YAML aliases would expand to 10 ** 12 values."""
    lines = ["x-0: &a0 [1,1,1,1,1,1,1,1,1,1]"]
    lines += [f"x-{n}: &a{n} [{','.join([f'*a{n - 1}'] * 10)}]" for n in range(1, 12)]
    return "\n".join([*lines, "services: {a: {image: a}}"])


def measure(read: Callable[[str], None], text: str) -> tuple[float, int, str]:
    """Read `text`, and return the seconds, the peak of memory in bytes, and the error or ""."""
    why = ""
    start = time.perf_counter()
    try:
        read(text)
    except (Invalid, BadTemplate) as error:
        why = str(error).partition("\n")[0]
    seconds = time.perf_counter() - start
    tracemalloc.start()
    with contextlib.suppress(Invalid, BadTemplate):
        read(text)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return seconds, peak, why


def main() -> None:
    """Run all measurements, and print a table."""
    print(f"{'input':<32}{'number':>8}{'KiB':>8}{'ms':>9}{'peak MiB':>10}")
    for name, make, read, factor in MEASURED:
        for size in SIZES:
            text = make(size * factor)
            seconds, peak, why = measure(read, text)
            numbers = f"{len(text) >> 10:>8}{seconds * 1000:>9.1f}{peak / 2**20:>10.1f}"
            print(f"{name:<32}{size * factor:>8}{numbers} {why}")
    for name, text, read in REFUSED:
        text = text or bomb()
        seconds, peak, why = measure(read, text)
        numbers = f"{len(text) >> 10:>8}{seconds * 1000:>9.1f}{peak / 2**20:>10.1f}"
        print(f"{name:<32}{'':>8}{numbers} {why[:90] or 'NOT REFUSED'}")


if __name__ == "__main__":
    main()
