"""Tests files as editors, Windows and web pages save them, and files that are too large."""

import itertools
from pathlib import Path
from typing import Any

import pytest

from common.compose import project, stack_spec
from common.errors import Invalid

SHOP = """services:
  web:
    image: web:1
    environment:
      NAME: Käse
    deploy:
      replicas: 2
  db:
    image: db:1
volumes: {}
"""


def made(data: bytes, **others: bytes) -> Any:
    """Return the project of a file c.yaml beside `others`."""
    files = {"c.yaml": data} | {name.replace("_", "."): text for name, text in others.items()}

    def read_file(path: Path) -> bytes:
        if path.name not in files:
            raise FileNotFoundError(2, "No such file or directory")
        return files[path.name]

    found = project.load_project(project.LoadOptions(directory=Path("/p")), {}, read_file)
    return stack_spec.convert_stack(found, "s")


@pytest.fixture(autouse=True)
def usual_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(project, "USUAL_NAMES", ("c.yaml",))


@pytest.mark.parametrize(
    "data",
    [
        SHOP.replace("\n", "\r\n").encode(),
        SHOP.replace("\n", "\r").encode(),
        SHOP.encode("utf-8-sig"),
        SHOP.encode("utf-16"),
        SHOP.replace("\n", "\n\n").encode(),
        SHOP.replace("\n", "  \n").encode(),
        SHOP.replace("\n", "\t\n").encode(),
        SHOP.removesuffix("\n").encode(),
        f"---\n{SHOP}...\n".encode(),
        f"---\n{SHOP}---\n".encode(),
        f"# shop\n\n{SHOP}# end".encode(),
    ],
)
def test_encoding_line_ends_and_comments_do_not_change_the_stack(data: bytes) -> None:
    assert made(data) == made(SHOP.encode())


@pytest.mark.parametrize(
    ("data", "says"),
    [
        (SHOP.encode("latin-1"), "c.yaml:5: byte 0xe4 is not UTF-8 text; save the file as UTF-8"),
        ("a: b".encode("utf-16-le"), "c.yaml:1: has zero bytes; save the file as UTF-8 text"),
        (b"services:\n\tweb: {image: a}", "; a tab is on line 2, column 1"),
        ("services:\n\u00a0 web:\n    image: a".encode(), "is not known: it has a no-break space"),
        (
            "services:\n  web:\n    image:\u00a0a\n    init: yes".encode(),
            "a no-break space is on",
        ),
        ("version:\u00a03\nservices: {}".encode(), "is not a compose file: define the services"),
        ("version:\u00a03\n".encode(), "; a no-break space is on line 1"),
        (
            b"```yaml\nservices: {a: {image: a}}\n```",
            "remove line 1, which belongs to the web page",
        ),
        (b"Services: {a: {image: a}}", "Services: is not known; did you mean services?"),
        (b"services: {a: {Image: a}}", "services.a.Image: is not known; did you mean image?"),
        (b"", "c.yaml: services: there is none"),
        (b"a: " + b"[" * 101 + b"]" * 101, "c.yaml:1: is nested more than 100 deep"),
        (b"#" * (4 << 20) + b"#", "c.yaml: is too large; a file may have 4 MiB"),
        (b"a: [" + b"1," * 100_000 + b"]", "c.yaml:1: has more than 100000 values"),
        (b"a: &a " + b"x" * 1_000_000 + b"\nb: [" + b"*a," * 17 + b"]", "more than 16 MiB of text"),
        (b"include: [c.yaml]", "c.yaml: includes itself, perhaps"),
        (b"include: [d.yaml, d.yaml]", "files are included more than 500 times"),
    ],
)
def test_an_error_in_a_compose_file_names_the_cause(data: bytes, says: str) -> None:
    """For the error about too many files, each file from d.yaml on includes the next one twice."""
    pairs = itertools.pairwise("defghijklm")
    deep = {f"{a}_yaml": f"include: [{b}.yaml, {b}.yaml]".encode() for a, b in pairs}
    with pytest.raises(Invalid) as caught:
        made(data, **deep, m_yaml=b"services: {}")
    assert says in str(caught.value)


def test_at_most_fifty_errors_are_listed() -> None:
    lines = "".join(f"k{number}: 1\n" for number in range(70))
    with pytest.raises(Invalid) as caught:
        made(f"{SHOP}{lines}".encode())
    assert len(str(caught.value).splitlines()) == 51
    assert str(caught.value).endswith("and 20 more of such lines")


def test_yaml_documents_in_one_file_are_merged() -> None:
    both = made(b"services: {a: {image: a}}\n---\nservices: {a: {command: b}}")
    assert both["Services"][0]["TaskTemplate"]["ContainerSpec"] == {"Image": "a", "Args": ["b"]}


def test_a_wildcard_without_quotes_is_explained() -> None:
    with pytest.raises(Invalid, match=r"c.yaml:4: .* begins with \* in quotes"):
        made(b"services:\n  a:\n    labels:\n      host: *.example.com:8000\n")


def test_an_alias_refers_to_the_last_anchor_before_it() -> None:
    found = made(b"services:\n  a: &x {image: a}\n  b: *x\n  c: &x {image: c}\n  d: *x")
    images = [each["TaskTemplate"]["ContainerSpec"]["Image"] for each in found["Services"]]
    assert images == ["a", "a", "c", "c"]
