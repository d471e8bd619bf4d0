"""Tests templates for --format, as people write them for docker."""

import contextlib
import json
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cli.output.template_row import TemplateObject, TemplateRow
from common.docker.go_template import BadTemplate, RenderBudget, Template

WEB: dict[str, Any] = {
    "Name": "web",
    "Up": True,
    "Count": 3,
    "Ratio": 0.0,
    "Half": 0.5,
    "Large": -1e20,
    "Labels": {"b": "2", "a": "1"},
    "Mounts": [{"Source": "/x"}, {"Source": "/y"}],
    "Ports": {"80/tcp": [{"HostPort": "8080"}], "53/udp": None},
    "Health": None,
}


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("{{.Name}} is {{ .Up }}", "web is true"),
        ("{{json .Labels}}", '{"b":"2","a":"1"}'),
        ('{{.Ratio}} {{.Half}} {{printf "%v %.1f" .Ratio .Ratio}}', "0 0.5 0 0.0"),
        ("{{.Large}} {{print 1000000.0 10000012.5}}", "-1e+20 1e+06 1.00000125e+07"),
        (
            "{{.Labels}} {{.Mounts}} {{.Health}}",
            "map[a:1 b:2] [map[Source:/x] map[Source:/y]] <no value>",
        ),
        ('{{index .Labels "a"}}{{index .Labels "none"}}', "1"),
        ('{{(index (index .Ports "80/tcp") 0).HostPort}}', "8080"),
        ('{{with index .Ports "80/tcp"}}{{(index . 0)}}{{end}}', "map[HostPort:8080]"),
        ("{{range .Mounts}}{{.Source}} {{end}}", "/x /y "),
        ("{{range $i, $m := .Mounts}}{{$i}}={{$m.Source}}{{$.Name}};{{end}}", "0=/xweb;1=/yweb;"),
        ("{{range $port, $to := .Ports}}{{$port}}{{if $to}}!{{end}} {{end}}", "53/udp 80/tcp! "),
        ("{{range .Health}}x{{else}}none{{end}}", "none"),
        ('{{if eq .Name "db" "web"}}a{{else}}b{{end}}', "a"),
        ("{{if .Health}}a{{else if .Up}}b{{else}}c{{end}}d", "bd"),
        ("{{if .Health}}a{{else if .Health}}b{{else}}c{{end}}d", "cd"),
        ("{{with .Labels}}{{.a}}{{end}}", "1"),
        ('{{.Name | upper | printf "%s-%d" }}', None),
        ('{{.Name | upper}} {{printf "%s %d %v" .Name .Count .Up}}', "WEB web 3 true"),
        ('{{printf "%q %5s|%v%%" .Name .Name .Count}}', '"web"   web|3%'),
        ("{{print 1 2 .Name 3 true}} {{slice .Name 1}} {{slice .Name 0 2}}", "1 2web3 true eb we"),
        ('{{join (split "a,b" ",") "+"}} {{len .Mounts}} {{truncate .Name 2}}', "a+b 2 we"),
        ("{{$n := .Name}}<{{$n}}>", "<web>"),
        ("{{$n := 1}}{{if .Name}}{{$n = 2}}{{end}}{{$n}}", "2"),
        ("{{$n := 1}}{{if .Name}}{{$n := 2}}{{$n}}{{end}}{{$n}}", "21"),
        ("a {{- .Name -}}  b {{/* no word */}}c", "awebb c"),
        ("{{and .Up .Name}} {{or .Health .Count}} {{not .Up}} {{gt .Count 2}}", "web 3 false true"),
        ('{{"}}"}}', "}}"),
        ('<{{index .Health "a"}}>', "<>"),
        ("{{index .Health 0}}", None),
        ('{{printf "%02s %03v %03v %-03s|%10s" "1" 7 -7 "a" "b"}}', "01 007 -07 a  |         b"),
        ('{{printf "%04.2s %02d" "abc" 1}}', "00ab 01"),
        ('{{title "shop_webAPI k8s-db"}}', "Shop_webAPI K8s-Db"),
        ('<{{pad "" 1 1}}{{pad "a" 1 2}}>', "< a  >"),
        ('{{printf "%t %+v %.2v 5%%v" .Up .Labels .Name}}', "true map[a:1 b:2] we 5%v"),
    ],
)
def test_templates_are_evaluated_as_by_docker(text: str, shown: str | None) -> None:
    if shown is None:
        with pytest.raises(BadTemplate):
            Template(text).render(WEB)
    else:
        assert Template(text).render(WEB) == shown


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("{{.Name", "a {{ is not closed"),
        ("{{if .Up}}", "an {{end}} is missing"),
        ("{{end}}", "{{end}} closes nothing"),
        ("{{frobnicate .Name}}", "function frobnicate is not known; there are json, join"),
        ("{{.Name.First}}", "there is no field .First in 'web'"),
        ("{{$x}}", "variable $x is not known"),
        ("{{}}", "a value is missing"),
        ("{{.Name %}}", "'%' is not understood"),
        ("{{index .Mounts 7}}", "out of range"),
    ],
)
def test_invalid_templates_are_refused(text: str, says: str) -> None:
    with pytest.raises(BadTemplate) as caught:
        Template(text).render(WEB)
    assert says in str(caught.value)


def test_a_row_template_can_use_columns_and_fields_of_the_api() -> None:
    row = TemplateRow(
        {"ID": "1234", "Name": "web"}, {"ID": "12345678", "State": "up", "Labels": {"a": "b"}}
    )
    text = '{{.ID}} {{.State}} {{.Labels}} {{.Label "a"}}|{{.Label "c"}}'
    assert Template(text).render(row) == "1234 up a=b b|"
    assert Template("{{json .}}").render(row) == '{"ID":"1234","Name":"web"}'
    with pytest.raises(BadTemplate, match=r"no field \.Nmae; there are ID, Name, Labels, State"):
        Template("{{.Nmae}}").render(row)


FRAGMENTS = (
    "text", "{{.}}", "{{$x := .}}", "{{$x = print $x $x}}", "{{$x}}", "{{len $x}}", "{{if $x}}",
    "{{else}}", "{{end}}", "{{range $l}}", "{{with $x}}", '{{$l := split $x ""}}', "{{$.}}",
    '{{join $l $x}}', '{{printf "%q %v" $x $l}}', "{{- 1 -}}", "{{/* none */}}", "{{", "}}",
)  # fmt: skip


@settings(derandomize=True, max_examples=200, deadline=None)
@given(parts=st.lists(st.sampled_from(FRAGMENTS), max_size=40))
def test_the_steps_and_length_of_a_template_are_limited(parts: list[str]) -> None:
    """Managers evaluate users' templates.

    If a template doubles a text again and again, it must be stopped early.
    """
    with contextlib.suppress(BadTemplate):
        assert (
            len(Template("".join(parts), budget=RenderBudget(2000, 10**6)).render("ab", 1000))
            <= 1000
        )


@settings(derandomize=True, max_examples=200, deadline=None)
@given(text=st.text(max_size=50), name=st.text(max_size=20))
def test_values_and_quoted_texts_stay_unchanged(text: str, name: str) -> None:
    shown = Template(f"<{{{{.}}}}{{{{{json.dumps(text)}}}}}>").render(name)
    assert shown == f"<{name}{text}>"


def test_a_template_that_doubles_a_text_too_often_is_refused() -> None:
    text = "{{$x := .}}" + "{{$x = print $x $x}}" * 50
    with pytest.raises(BadTemplate, match="more than 1,000 characters"):
        Template(text, budget=RenderBudget(2000, 10**6)).render("ab", 1000)
    with pytest.raises(BadTemplate, match="more than 100 arguments"):
        Template(f"{{{{print {'. ' * 101}}}}}", budget=RenderBudget(2000, 10**6)).render("ab", 1000)


@pytest.mark.parametrize("text", ['{{join 1 "a"}}', '{{printf "%c" -1}}', '{{split 5 ","}}'])
def test_template_functions_refuse_values_of_a_wrong_type(text: str) -> None:
    with pytest.raises(BadTemplate):
        Template(text).render({})


def test_fields_can_follow_a_parenthesis() -> None:
    found = {"Networks": {"n": {"IPAddress": "10.0.0.2"}}, "Name": "web"}
    assert Template('{{(index .Networks "n").IPAddress}}').render(found) == "10.0.0.2"
    assert Template('{{print (.Networks).n.IPAddress "!"}}').render(found) == "10.0.0.2!"
    assert Template("{{print (1) .Name}}").render(found) == "1web"


def test_and_and_or_skip_the_arguments_after_the_deciding_one() -> None:
    text = (
        "{{if (and .Health (index (.Health) 0).Log)}}a{{end}}{{or .Name (index .Mounts 9) | upper}}"
    )
    assert Template(text).render(WEB) == "WEB"


def test_the_mode_of_a_global_service_is_true() -> None:
    template = Template("{{if .Spec.Mode.Global}}global {{json .Spec.Mode}}{{end}}")
    assert (
        template.render(TemplateObject({"Spec": {"Mode": {"Global": {}}}}))
        == 'global {"Global":{}}'
    )
    assert (
        template.render(TemplateObject({"Spec": {"Mode": {"Replicated": {"Replicas": 1}}}})) == ""
    )


def test_a_manager_that_does_not_lead_shows_false() -> None:
    template = Template("{{.ManagerStatus.Leader}} {{json .ManagerStatus}}")
    assert template.render(TemplateObject({"ManagerStatus": {"Addr": "b"}})) == 'false {"Addr":"b"}'
    assert (
        template.render(TemplateObject({"ManagerStatus": {"Leader": True}}))
        == 'true {"Leader":true}'
    )
