"""Tests white space, quoted braces and unclosed braces in templates."""

import pytest

from common.errors import Invalid
from common.model import task_template
from common.model.task_template import TemplateContext


@pytest.mark.parametrize(
    ("text", "filled"),
    [
        ("a {{.Service.Name}} b", "a web b"),
        ("a {{- .Service.Name -}} b", "awebb"),
        ("a {{- .Service.Name}} b\n", "aweb b\n"),
        ("a\n{{ .Service.Name -}}\n\n b {{.Service.Name}}", "a\nwebb web"),
        ("{{.Service.Name -}} {{- .Service.Name}} }", "webweb }"),
        ('{{"{{"}}.Name{{"}}"}} {{- `"` }}', '{{.Name}}"'),
    ],
)
def test_minus_signs_in_a_template_remove_white_space(text: str, filled: str) -> None:
    assert task_template.expand(text, TemplateContext({".Service.Name": "web"}, {})) == filled


def test_a_template_with_many_unclosed_braces_is_read_quickly() -> None:
    """Otherwise, such a text could block a node for hours."""
    text = "a {{.Service.Name}} " + "{{" * 500_000
    with pytest.raises(Invalid, match="has no end"):
        task_template.check(text)
    filled = task_template.expand(text, TemplateContext({".Service.Name": "web"}, {}))
    assert filled == "a web " + "{{" * 500_000
    with pytest.raises(Invalid):
        task_template.check("{{" * 500_000 + "}}")
