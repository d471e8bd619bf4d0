"""What a stack stores gives the same specs as the files that it was made from."""

import random
from pathlib import Path

import pytest

from common.compose import project, stack_spec
from common.compose.variable_usage import collect_stack_inputs

FILES = {
    "compose.yaml": """
include: [sub/compose.yaml]
services:
  web.site:
    extends: {file: base.yaml, service: base}
    env_file: [.env, ../a.env, {path: raw.env, format: raw}, {path: no.env, required: false}]
    environment: ["X=$A-${B:-$C}", C, "Y=$${A}"]
    ports: ["${N:-81}:80"]
    deploy: {replicas: "${N:-1}"}
  built: {build: {args: [B]}, image: "built:${N:-1}", command: [echo, $A]}
""",
    "base.yaml": "services: {base: {image: web, labels: ['l=${A:+x$B}']}}",
    "sub/compose.yaml": "services: {sub: {image: sub, env_file: s.env, environment: [Z=$A, B]}}",
}
ENV_FILES = (".env", "../a.env", "raw.env", "sub/.env", "sub/s.env")
VALUES = ("", "=", "=v", "='$A b'", '="a\\n$B"', "=${C:-c}$$", "=$A$A # c", "=1.10")


def deployed(directory, files, shell, **request):
    paths = {Path(directory, name).resolve(): text.encode() for name, text in files.items()}

    def read(path):
        if path not in paths:
            raise FileNotFoundError(2, "missing")
        return paths[path]

    found = project.load_project(
        project.LoadOptions(Path(directory), name="s", **request), shell, read
    )
    spec, builds = stack_spec.convert_stack_and_builds(found, "s", build_all=True)
    return spec, collect_stack_inputs(found, (), builds)


@pytest.mark.parametrize("seed", range(40))
def test_another_checkout_and_the_template_give_the_same_specs(seed):
    rng = random.Random(seed)
    env = {
        name: "".join(f"{rng.choice('ABC')}{rng.choice(VALUES)}\n" for _ in range(rng.randrange(5)))
        for name in ENV_FILES
    }
    shell = dict.fromkeys(rng.sample("ABCN", rng.randrange(3)), "2")
    spec, inputs = deployed("/ann/app", FILES | env, shell)
    assert deployed("/ann/app", FILES | env, shell, stored=inputs) == (spec, inputs)
    other, again = deployed("/bob/x/app", FILES, shell, stored=inputs)
    assert (other, again.files) == (spec, inputs.files)
    alone = {"compose.yaml": inputs.template}
    assert deployed("/ann/app", alone, inputs.shell, stored=inputs, is_on_disk=False)[0] == spec
    assert {"B", "N"} <= inputs.fixed.keys()
