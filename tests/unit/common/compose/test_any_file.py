"""Checks that each compose file, even a random one, gives either a stack or one clear error."""

import contextlib
import json
import os
import re
from pathlib import Path

from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from common import compose
from common.errors import Invalid
from tests.unit.common.compose.conftest import Directory

EXAMPLES = int(os.environ.get("EXAMPLES", "60"))
# All keys of compose files that Shoal supports, read from its source code.
_TEXT = "".join(file.read_text() for file in Path(compose.__path__[0]).glob("*.py"))
KEYS = sorted({*re.findall(r'"([a-z][a-z0-9_]+)"', _TEXT), "a", "default", "x-a"})

scalars = st.sampled_from(
    [
        None,
        "",
        "a",
        "1",
        "-1",
        "0440",
        "1.5",
        "true",
        "80:80",
        "a:/b",
        "/a:/b:ro",
        "a=b",
        ":",
        "=",
        ".",
    ]
)
values = st.recursive(
    scalars,
    lambda inner: (
        st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(KEYS), inner, max_size=4)
    ),
    max_leaves=12,
)
parts = st.dictionaries(st.sampled_from(KEYS), values, max_size=5)


@settings(
    max_examples=EXAMPLES,
    deadline=None,
    derandomize="EXAMPLES" not in os.environ,
    suppress_health_check=list(HealthCheck),
)
@given(service=parts, top=parts)
@example(service={"image": "a", "volumes": [None, []]}, top={})
def test_any_compose_file_gives_a_stack_or_an_error(
    directory: Directory, service: object, top: dict[str, object]
) -> None:
    tree = top | {"services": {"a": service}} if top.get("services") is None else top
    (directory.path / "c.yaml").write_text(json.dumps(tree))
    with contextlib.suppress(Invalid):
        directory.stack()
