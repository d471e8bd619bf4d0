"""Tests templates in services, secrets and configs, which are evaluated as in Swarm."""

import contextlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from common.errors import Invalid
from common.model.task_template import TemplateContext, check, expand

CONTEXT = TemplateContext(
    {".Service.Name": "web", ".Task.Slot": "1", ".Node.Platform.OS": "linux"},
    {"Service": {"tier": "front"}, "Node": {}},
    {"env": {"A": "a"}, "secret": {"key": "s3cret"}},
)


@pytest.mark.parametrize(
    ("text", "filled"),
    [
        ('{{if eq .Task.Slot "1"}}first{{else}}other{{end}}', "first"),
        ('{{eq (len .Task.Slot) 1}} {{ne .Service.Labels.tier "back"}}', "true true"),
        ('{{join "-" .Service.Name .Task.Slot}}', "web-1"),
        ('{{printf "%s%03s" .Service.Name .Task.Slot}}', "web001"),
        ('{{with index .Service.Labels "tier"}}{{.}}{{end}}', "front"),
        ("{{range $k, $v := .Service.Labels}}{{$k}}={{$v}}{{end}}", "tier=front"),
        ('{{index .Node.Labels "none"}}|{{env "A"}}|{{env "NONE"}}|', "|a||"),
        ('{{with $s := secret "key"}}{{$s}}{{end}}', "s3cret"),
        ("{{with .Node}}{{.Platform.OS}}{{end}}", "linux"),
        ("{{/* no word */}}{{`{{`}}", "{{"),
    ],
)
def test_task_templates_are_evaluated(text: str, filled: str) -> None:
    assert expand(text, CONTEXT) == filled
    check(text, calls=True)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("{{.Task.Color}}", "there is no field .Task.Color; there are .Task.Slot"),
        ('{{secret "none"}}', "the task has no secret none"),
        ('{{printf "%999999999s" .Task.Slot}}', "at most 999 letters"),
        ('{{printf "%*s" 999999999 .Task.Slot}}', "at most 999 letters"),
        ("{{upper .Service.Name}}", "function upper is not known"),
        ("{{if .Task.Slot}}", "an {{end}} is missing"),
        ("{{if 1}}" * 5000 + "{{end}}" * 5000, "nested too deep"),
    ],
)
def test_invalid_task_templates_are_refused(text: str, says: str) -> None:
    with pytest.raises(Invalid) as caught:
        expand(text, CONTEXT)
    assert says in str(caught.value)


def test_the_steps_of_nested_loops_are_limited() -> None:
    labels = {str(number): "" for number in range(100)}
    loop = "{{range $.Service.Labels}}"
    with pytest.raises(Invalid, match="takes too many steps"):
        expand(loop * 5 + "x" + "{{end}}" * 5, TemplateContext({}, {"Service": labels}))


def test_the_function_env_is_refused_outside_of_secrets_and_configs() -> None:
    with pytest.raises(Invalid, match="function env is not known"):
        check('{{env "A"}}')


PARTS = '{{ }} if end else . .Task .Slot $x := - " ( 1 eq index range ) | /* */ a ` printf "%d"'


@settings(max_examples=300, deadline=None, derandomize=True)
@given(parts=st.lists(st.sampled_from([" ", *PARTS.split()]), max_size=14))
def test_any_task_template_is_evaluated_or_refused(parts: list[str]) -> None:
    for text in ("".join(parts), " ".join(parts)):
        with contextlib.suppress(Invalid):
            expand(text, CONTEXT)
        with contextlib.suppress(Invalid):
            check(text, calls=True)


@pytest.mark.parametrize(
    ("condition", "filled"),
    [("eq .Task.Slot 1", "false"), ('eq .Task.Slot "2" 1', "false"), ("ne 1 .Task.Slot", "true")],
)
def test_only_stored_templates_may_compare_a_text_with_a_number(
    condition: str, filled: str
) -> None:
    text = "{{" + condition + "}}"
    with pytest.raises(Invalid, match="incompatible types for comparison"):
        check(text)
    assert expand(text, CONTEXT) == filled
