"""Tests complete compose files that are merged, extended and included."""

import base64
import itertools
import os

import pytest
import yaml

from common.compose import stack_spec
from common.errors import Invalid
from tests.unit.common.compose.conftest import Directory

SHOP = """
    x-shared: &shared
      deploy: &small {replicas: 2}
      environment: {TIER: shop}
    services:
      web:
        <<: *shared
        image: web:${VERSION:-1}
        depends_on:
          db: {condition: service_healthy}
          init: {condition: service_completed_successfully}
        networks: [default, front]
        secrets: [key, {source: shared, target: /etc/shared, mode: 0400}]
        configs: [{source: site, target: /etc/site}]
        volumes: [data:/data]
      db:
        image: db:1
        networks: {default: {aliases: [database]}}
      init: {image: init:1, deploy: {mode: replicated-job}}
    networks:
      front: {external: true, name: public}
    volumes:
      data: {driver_opts: {type: tmpfs}, labels: [a=b]}
    secrets:
      key: {file: ./key.txt}
      shared: {external: true}
      kept: {driver: vault, labels: {path: /db}}
    configs:
      site: {content: "port ${PORT} for $$PORT"}
"""
NETWORKS = "networks: {old: {}, new: {}}"


def test_a_complete_compose_file_becomes_a_stack(directory: Directory) -> None:
    directory.write({"c.yaml": SHOP, "key.txt": "sesame", ".env": "PORT=80\nVERSION=3\n"})
    stack = directory.stack(VERSION="4")  # a variable of the environment has priority over .env
    web, db, _ = stack["Services"]
    container = web["TaskTemplate"]["ContainerSpec"]
    assert (container["Image"], container["Env"]) == ("web:4", ["TIER=shop"])
    assert web["Mode"] == {"Replicated": {"Replicas": 2}}
    assert web["Labels"] == {"shoal.depends_on": "db:healthy,init:completed"}
    assert web["TaskTemplate"]["Networks"] == [
        {"Target": "s_default", "Aliases": ["web"]},
        {"Target": "public", "Aliases": ["web"]},
    ]
    assert db["TaskTemplate"]["Networks"][0]["Aliases"] == ["db", "database"]
    assert [network["Name"] for network in stack["Networks"]] == ["s_default"]
    assert [(each["SecretName"], each["File"]["Mode"]) for each in container["Secrets"]] == [
        ("s_key", 0o444),
        ("shared", 0o400),
    ]
    assert container["Mounts"] == [
        {
            "Type": "volume",
            "Source": "s_data",
            "Target": "/data",
            "VolumeOptions": {
                "Labels": {"a": "b", "com.docker.stack.namespace": "s"},
                "DriverConfig": {"Options": {"type": "tmpfs"}},
            },
        }
    ]
    key, kept = stack["Secrets"]
    assert (key["Name"], base64.b64decode(key["Data"])) == ("s_key", b"sesame")
    assert kept == {"Name": "s_kept", "Labels": {"path": "/db"}, "Driver": {"Name": "vault"}}
    assert base64.b64decode(stack["Configs"][0]["Data"]) == b"port 80 for $PORT"


def test_later_compose_files_override_earlier_ones(directory: Directory) -> None:
    base = """
        services:
          web:
            image: web:1
            command: [serve, --fast]
            environment: [A=1, B=2]
            ports: ["80:80"]
            volumes: [/old:/data, /logs]
            cap_add: [NET_ADMIN]
          gone: {image: gone:1}
    """
    top = """
        services:
          web:
            command: [debug]
            environment: {B: 3, A: !reset null}
            ports: ["81:81"]
            volumes:
              - {type: bind, source: !override ./new, target: !override /data}
            cap_add: !override [SYS_TIME]
          gone: !reset null
    """
    directory.write({"a.yaml": base, "b.yaml": top})
    (web,) = directory.stack("a.yaml", "b.yaml")["Services"]
    container = web["TaskTemplate"]["ContainerSpec"]
    assert (container["Args"], container["Env"]) == (["debug"], ["B=3"])
    assert container["CapabilityAdd"] == ["SYS_TIME"]
    assert [mount.get("Source") for mount in container["Mounts"]] == [None, f"{directory.path}/new"]
    assert [port["PublishedPort"] for port in web["EndpointSpec"]["Ports"]] == [80, 81]


@pytest.mark.parametrize(
    ("field", "old", "new"),
    [
        ("volumes", "[./old:/old]", "[./new:/new]"),
        ("networks", "[old]", "[new]"),
        ("dns", "1.1.1.1", "2.2.2.2"),
        ("env_file", "old.env", "[new.env]"),
        ("environment", "{A: 1, B: 2}", "{A: !reset null, C: 3}"),
        ("environment", "[A=1, B=2]", "[C=3]"),
        ("extra_hosts", "{old: 1.1.1.1}", "{new: 2.2.2.2}"),
        ("extra_hosts", "{old: 1.1.1.1}", "{new: !override 2.2.2.2}"),
    ],
)
def test_a_value_with_the_mark_override_is_read_like_any_other(
    directory: Directory, field: str, old: str, new: str
) -> None:
    files = {
        "old.yaml": f"services: {{web: {{image: web, {field}: {old}}}}}\n{NETWORKS}",
        "new.yaml": f"services: {{web: {{{field}: !override {new}}}}}",
        "all.yaml": f"services: {{web: !override {{image: web, {field}: {new}}}}}",
        "alone.yaml": f"services: {{web: {{image: web, {field}: {new}}}}}\n{NETWORKS}",
        "old.env": "OLD=1",
        "new.env": "NEW=1",
    }
    directory.write(files)
    wanted = directory.stack("alone.yaml")
    assert directory.stack("old.yaml", "new.yaml") == wanted
    assert directory.stack("old.yaml", "all.yaml") == wanted


def test_compose_files_can_extend_and_include_other_files(directory: Directory) -> None:
    """Paths are relative to the file that contains them."""
    directory.write(
        {
            "c.yaml": """
                include: [{path: db/c.yaml, env_file: db.env}]
                services:
                  web: {extends: {service: base, file: common/base.yaml}, image: web:2}
                  own: {extends: web, command: own}
            """,
            "common/base.yaml": """
                services:
                  base: {extends: root, env_file: web.env}
                  root: {image: web:1, environment: [A=1]}
            """,
            "common/web.env": "B=2",
            "db/c.yaml": "services: {db: {image: 'db:${V}', volumes: ['./data:/data']}}",
            "db.env": "V=7",
            "db/.env": "V=8",
        }
    )
    specs = {item["Name"]: item["TaskTemplate"] for item in directory.stack()["Services"]}
    assert specs["s_web"]["ContainerSpec"] == {"Image": "web:2", "Env": ["A=1", "B=2"]}
    assert specs["s_own"]["ContainerSpec"]["Args"] == ["own"]
    database = specs["s_db"]["ContainerSpec"]
    assert database["Image"] == "db:7"
    assert database["Mounts"][0]["Source"] == str(directory.path / "db/data")


@pytest.mark.parametrize(
    ("line", "variables"),
    [("A=$B 'b' ", {"A": "$B 'b' "}), (" # no\n A=", {"A": ""}), ("HERE\nGONE", {"HERE": "h"})],
)
def test_an_env_file_in_raw_format_keeps_values_unchanged(
    directory: Directory, line: str, variables: dict[str, str]
) -> None:
    text = "services: {a: {image: a, env_file: [{path: e, format: raw}]}}"
    directory.write({"c.yaml": text, "e": line})
    (spec,) = directory.stack(HERE="h")["Services"]
    env = spec["TaskTemplate"]["ContainerSpec"].get("Env", ())
    assert dict(each.split("=", 1) for each in env) == variables


@pytest.mark.parametrize(
    ("volumes", "source"),
    [
        ("{}", "v"),
        ("{v: {}}", "s_v"),
        ("{v: {name: disk}}", "disk"),
        ("{v: {external: true}}", "v"),
    ],
)
def test_cluster_volumes_are_named_like_other_volumes(
    directory: Directory, volumes: str, source: str
) -> None:
    mount = "{type: cluster, source: v, target: /v}"
    text = f"services: {{a: {{image: a, volumes: [{mount}]}}}}\nvolumes: {volumes}"
    directory.write({"c.yaml": text})
    (spec,) = directory.stack()["Services"]
    wanted = [{"Type": "cluster", "Source": source, "Target": "/v"}]
    assert spec["TaskTemplate"]["ContainerSpec"]["Mounts"] == wanted


def test_names_of_services_and_volumes_can_begin_with_x(directory: Directory) -> None:
    """Only keys of the compose file itself can be extensions (x-…)."""
    directory.write(
        {
            "c.yaml": """
                x-own: {services: 1}
                services:
                  x-ui:
                    x-note: 1
                    image: ui:1
                    depends_on: [x-db]
                    networks: {x-net: {}}
                    volumes: [x-data:/data]
                    secrets: [x-key]
                  x-db: {image: db:1}
                networks: {x-net: {}}
                volumes: {x-data: {x-note: 1, external: true}}
                secrets: {x-key: {environment: KEY}}
            """
        }
    )
    stack = directory.stack(KEY="k")
    ui, db = stack["Services"]
    assert (ui["Name"], db["Name"]) == ("s_x-ui", "s_x-db")
    assert ui["Labels"] == {"shoal.depends_on": "x-db:started"}
    assert ui["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["Source"] == "x-data"
    assert [each["Name"] for each in stack["Networks"]] == ["s_x-net", "s_default"]
    assert [each["Name"] for each in stack["Secrets"]] == ["s_x-key"]


def test_symbolic_links_in_paths_are_not_resolved(directory: Directory) -> None:
    """Nodes may have other links: /var/run can be a link here, and a directory there."""
    directory.write(
        {
            "releases/42/c.yaml": """
                services:
                  a: {image: a, volumes: ['./x:/x', '../y/../z:/z', '/data/run/sock:/sock']}
            """
        }
    )
    (directory.path / "current").symlink_to("releases/42")
    (directory.path / "run").symlink_to("releases")
    (spec,) = directory.stack("current/c.yaml")["Services"]
    sources = [each["Source"] for each in spec["TaskTemplate"]["ContainerSpec"]["Mounts"]]
    assert sources == [f"{directory.path}/current/x", f"{directory.path}/z", "/data/run/sock"]


def test_services_that_extend_others_can_override_earlier_files(directory: Directory) -> None:
    directory.write(
        {
            "a.yaml": """
                services:
                  part: {image: a, cap_add: [A], cap_drop: [A]}
                  whole: {image: a, cap_add: [A], tty: true}
            """,
            "b.yaml": """
                services:
                  base: {image: b, cap_add: !override [B]}
                  part: {extends: base, cap_add: !override [C], cap_drop: !reset null}
                  whole: !override {extends: base, cap_add: [C]}
            """,
        }
    )
    part, whole, _ = directory.stack("a.yaml", "b.yaml")["Services"]
    assert part["TaskTemplate"]["ContainerSpec"] == {"Image": "b", "CapabilityAdd": ["C"]}
    assert whole["TaskTemplate"]["ContainerSpec"] == {"Image": "b", "CapabilityAdd": ["B", "C"]}


def test_options_of_another_log_driver_are_dropped(directory: Directory) -> None:
    first = "logging: {driver: json-file, options: {max-size: 10m}}"
    directory.write(
        {
            "a.yaml": f"services: {{web: {{image: a, {first}}}}}",
            "b.yaml": "services: {web: {logging: {driver: syslog, options: {tag: x}}}}",
        }
    )
    (spec,) = directory.stack("a.yaml", "b.yaml")["Services"]
    assert spec["TaskTemplate"]["LogDriver"] == {"Name": "syslog", "Options": {"tag": "x"}}


def test_services_with_a_profile_need_that_profile(directory: Directory) -> None:
    directory.write(
        {
            "c.yaml": """
                services:
                  web: {image: web:1, depends_on: {tool: {required: false}}}
                  tool: {image: tool:1, profiles: [debug]}
            """
        }
    )
    assert [each["Name"] for each in directory.stack()["Services"]] == ["s_web"]
    assert "Labels" not in directory.stack()["Services"][0]
    both = directory.stack(profiles=("debug",))["Services"]
    assert [each["Name"] for each in both] == ["s_web", "s_tool"]
    printed = stack_spec.render_yaml(directory.project("c.yaml"), ("debug",))
    (directory.path / "printed.yaml").write_text(printed)
    assert directory.stack("printed.yaml")["Services"] == both


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("services: {web: [", "c.yaml:1: "),
        ("- a", "is not a compose file"),
        ("services: {}", "services: there is none"),
        ("service: {web: {image: a}}", "service: is not known; did you mean services?"),
        ("services: {a: {image: a, image: b}}", "c.yaml:1: services.a.image: is given twice"),
        ("services:\n  a: {image: '${V:?set V}'}", "c.yaml:2: services.a.image: variable V: set V"),
        ("services: {a: {init: true}}", "image: is missing; name an image"),
        (
            "services: {a: {image: '${V}'}}",
            "the directory of a Dockerfile as build: (v",
        ),
        ("services: {a: {extends: b}, b: {extends: a}}", "extends itself, perhaps"),
        ("services: {a: {extends: c}}", "there is no service c in c.yaml"),
        ("services: {a: {image: a}}\nsecrets: {k: {file: none}}", "secrets.k.file: "),
        ("services: {a: {image: a}}\nsecrets: {k: {}}", "secrets.k: give one of file, environment"),
        (
            "services: {a: {image: a}}\nsecrets: {k: {driver: vault, file: x}}",
            "secrets.k.file: driver vault has the data",
        ),
        (
            "services: {a: {image: a}}\nsecrets: {k: {driver: vault, driver_opts: {a: b}}}",
            "secrets.k.driver_opts: is not supported",
        ),
        ("services: {a: {image: a}}\nnetworks: {default: {driver: macvlan}}", "overlay networks"),
        (
            "services: {a: {image: a}}\nvolumes: {v: {external: true, driver: nfs}}",
            "volumes.v.driver: has no effect on an external volume",
        ),
        ("a: &a [*a]\nservices: {}", "c.yaml:1: alias *a has no complete anchor &a before it"),
        (
            "a: &a [1,1,1,1,1,1,1,1,1,1]\n"
            + "".join(
                f"{name}: &{name} [{', '.join([f'*{before}'] * 10)}]\n"
                for before, name in itertools.pairwise("abcdefgh")
            ),
            "c.yaml:1: has more than 100000 values, those of aliases included",
        ),
        ("include: c.yaml", "include: has to be a list"),
        ("include: [{path: [{}]}]", "include[0].path: has to be a list of texts"),
        ("include: [c.yaml]\nservices: {a: {image: a}}", "includes itself, perhaps"),
        ("include: [d/c.yaml]\nservices: {a: {image: a}}", "services.a: an included file defines"),
    ],
)
def test_an_invalid_compose_file_is_refused(directory: Directory, text: str, says: str) -> None:
    directory.write({"c.yaml": text, "d/c.yaml": "services: {a: {image: b}}"})
    with pytest.raises(Invalid) as caught:
        directory.stack()
    assert says in str(caught.value)


def test_all_errors_of_a_compose_file_are_reported_together(directory: Directory) -> None:
    directory.write(
        {"c.yaml": "services:\n  a: {image: a, uts: host}\n  b: {image: b, runtime: kata}\n"}
    )
    with pytest.raises(Invalid) as caught:
        directory.stack()
    first, second = str(caught.value).splitlines()
    assert first.startswith("c.yaml:2: services.a.uts: is not supported")
    assert second.startswith("Error: c.yaml:3: services.b.runtime: is not supported")


def test_unset_variables_and_ignored_keys_give_notes(directory: Directory) -> None:
    directory.write({"c.yaml": "services: {a: {image: 'a:${V}', build: .}}"})
    project = directory.project("c.yaml")
    stack_spec.convert_stack(project, "s")
    assert [note.partition(":")[0] for note in project.notes] == [
        "variable V is not set",
        "services.a.build",
    ]


def test_the_merged_compose_file_gives_the_same_stack(directory: Directory) -> None:
    directory.write({"c.yaml": SHOP, "key.txt": "sesame", ".env": "PORT=80"})
    text = stack_spec.render_yaml(directory.project("c.yaml"))
    assert yaml.safe_load(text)["services"]["web"]["deploy"] == {"replicas": 2}
    before = directory.stack()
    (directory.path / "again.yaml").write_text(text)
    assert directory.stack("again.yaml") == before


def test_list_items_from_variables_can_be_printed(directory: Directory) -> None:
    """A variable can contain a whole item of a list, with its name and value."""
    directory.write(
        {
            "c.yaml": """
                services:
                  a: {image: a, environment: ['$V'], labels: ['$V'], networks: ['$N']}
                networks: {n: {}}
            """
        }
    )
    text = stack_spec.render_yaml(directory.project("c.yaml", V="A=1", N="n"))
    service = yaml.safe_load(text)["services"]["a"]
    assert service["environment"] == service["labels"] == {"A": "1"}
    assert service["networks"] == {"n": None}


def test_the_merged_compose_file_keeps_texts_and_numbers(directory: Directory) -> None:
    directory.write(
        {
            "c.yaml": """
                services:
                  a:
                    image: a
                    environment: {PIN: '${PIN}', HASH: "7e10", V: 1.10, ON: yes, D: a$$b}
                    command: [sleep, "10", 0o17]
                    deploy: {replicas: '${N}', update_config: {max_failure_ratio: 0.5}}
                    ports: [{target: 80, published: "${N}"}]
                    ulimits: {nofile: {soft: 1, hard: '2'}, nproc: '3'}
                networks: {default: {internal: 'true', labels: {a: 1}}}
            """
        }
    )
    text = stack_spec.render_yaml(directory.project("c.yaml", PIN="007", N="3"))
    tree = yaml.safe_load(text)
    service = tree["services"]["a"]
    assert service["environment"] == {"PIN": "007", "HASH": "7e10", "V": "1.10", "ON": "yes"} | {
        "D": "a$$b"
    }
    assert "HASH: '7e10'" in text
    assert service["command"] == ["sleep", "10", "0o17"]
    assert service["deploy"] == {"replicas": 3, "update_config": {"max_failure_ratio": 0.5}}
    assert service["ports"] == [{"target": 80, "published": 3}]
    assert service["ulimits"] == {"nofile": {"soft": 1, "hard": 2}, "nproc": 3}
    assert tree["networks"]["default"] == {"internal": True, "labels": {"a": "1"}}


def test_an_env_file_sees_earlier_ones_and_the_environment(directory: Directory) -> None:
    text = "services: {a: {image: a, env_file: [one, two], environment: {E: e}}}"
    directory.write({"c.yaml": text, "one": "A=1\nP=p", "two": "A=2\nB=$A-$P-$E"})
    assert "B=2-p-e" in directory.stack()["Services"][0]["TaskTemplate"]["ContainerSpec"]["Env"]


def test_a_later_env_file_of_the_project_uses_its_own_values(directory: Directory) -> None:
    directory.write({"c.yaml": "", "one": "HOST=test\nDB=d", "two": "HOST=live\nURL=$HOST/$DB"})
    assert directory.project("c.yaml", COMPOSE_ENV_FILES="one,two").environment["URL"] == "live/d"


@pytest.mark.parametrize(
    ("top", "own"), [("include: [o.yaml]", ""), ("", "extends: {file: o.yaml, service: o}")]
)
def test_marks_apply_beside_include_and_extends(directory: Directory, top: str, own: str) -> None:
    directory.write(
        {
            "c.yaml": "services: {a: {image: a, ports: ['1:1'], environment: {DEBUG: 1}}}",
            "o.yaml": "services: {o: {image: a}}",
            "d.yaml": f"""
                {top}
                services:
                  a:
                    {own}
                    ports: !override ['2:2']
                    environment:
                      DEBUG: !reset null
            """,
        }
    )
    service = directory.project("c.yaml", "d.yaml").tree["services"]["a"]
    assert service == {"image": "a", "ports": ["2:2"], "environment": {}}


def test_values_in_different_forms_are_merged(directory: Directory) -> None:
    directory.write(
        {
            "c.yaml": """
                services: {a: {tmpfs: ['/t:size=1m', '/u:size=2m'], secrets: [key]}}
                volumes: {data: {labels: [a=b]}}
            """,
            "d.yaml": """
                services:
                  a: {tmpfs: '/t:size=2m', secrets: [{source: live, target: /run/secrets/key}]}
                volumes: {data: {labels: {c: d}}}
            """,
        }
    )
    tree = directory.project("c.yaml", "d.yaml").tree
    assert tree["volumes"]["data"]["labels"] == {"a": "b", "c": "d"}
    assert tree["services"]["a"] == {
        "tmpfs": ["/u:size=2m", "/t:size=2m"],
        "secrets": [{"source": "live", "target": "/run/secrets/key"}],
    }


@pytest.mark.parametrize("base", ["base.yaml", "live/base.yaml"])
def test_an_override_in_a_subdirectory_finds_its_base(directory: Directory, base: str) -> None:
    directory.write(
        {
            "c.yaml": "services: {a: {image: a}}",
            "live/d.yaml": "services: {a: {extends: {file: base.yaml, service: b}}}",
            base: "services: {b: {user: u}}",
        }
    )
    assert directory.project("c.yaml", "live/d.yaml").tree["services"]["a"]["user"] == "u"


def test_spaces_between_profiles_are_ignored(directory: Directory) -> None:
    directory.write({"c.yaml": "", ".env": "COMPOSE_PROFILES=web, jobs"})
    assert directory.project("c.yaml").profiles == ["web", "jobs"]


def test_the_build_secret_of_a_pulled_image_is_not_sent(directory: Directory) -> None:
    text = """
        services: {a: {image: example.com/a, build: {secrets: [token]}}}
        secrets: {token: {environment: TOKEN}}
    """
    directory.write({"c.yaml": text})
    assert directory.stack(TOKEN="t")["Secrets"] == []


@pytest.mark.parametrize("source", ["file: missing", "environment: MISSING"])
def test_a_secret_of_another_profile_may_be_missing(directory: Directory, source: str) -> None:
    services = "services: {a: {image: a}, b: {image: b, profiles: [dev], secrets: [key]}}"
    directory.write({"c.yaml": f"{services}\nsecrets: {{key: {{{source}}}}}"})
    assert directory.stack()["Secrets"] == []
    with pytest.raises(Invalid, match=r"secrets\.key"):
        directory.stack(profiles=("dev",))


def test_included_objects_see_the_variables_of_their_project(directory: Directory) -> None:
    directory.write(
        {
            "c.yaml": "include: [between.yaml]\nservices: {web: {image: w, environment: [P]}}",
            "between.yaml": "include: [db/c.yaml]",
            "db/c.yaml": """
                services: {db: {image: d, environment: [P], env_file: e, secrets: [key]}}
                secrets: {key: {environment: P}}
            """,
            "db/.env": "P=1",
            "db/e": "Q=$P",
        }
    )
    found = directory.stack()
    variables = [each["TaskTemplate"]["ContainerSpec"]["Env"] for each in found["Services"]]
    assert variables == [["P=1", "Q=1"], ["P"]]
    assert base64.b64decode(found["Secrets"][0]["Data"]) == b"1"


@pytest.mark.parametrize(
    ("use", "file"), [("secrets: [key]", "missing"), ("build: {secrets: [key]}", "c.yaml")]
)
def test_the_merged_file_lacks_undeployed_secrets(
    directory: Directory, use: str, file: str
) -> None:
    services = f"services: {{a: {{image: a}}, b: {{image: b, profiles: [dev], {use}}}}}"
    directory.write({"c.yaml": f"{services}\nsecrets: {{key: {{file: {file}}}}}"})
    directory.write({"merged.yaml": stack_spec.render_yaml(directory.project("c.yaml"))})
    assert directory.stack("merged.yaml") == directory.stack()


@pytest.mark.parametrize(
    ("value", "hosts"), [("!override 10.0.0.2", ["10.0.0.2 db"]), ("!reset null", [])]
)
def test_marks_apply_to_one_extra_host(directory: Directory, value: str, hosts: list[str]) -> None:
    directory.write(
        {
            "a.yaml": 'services: {a: {extra_hosts: ["db:10.0.0.1", db2=10.0.0.9]}}',
            "b.yaml": f"services: {{a: {{image: a, extra_hosts: {{db: {value}}}}}}}",
        }
    )
    for files, kept in ((["a.yaml", "b.yaml"], ["10.0.0.9 db2"]), (["b.yaml"], [])):
        [service] = directory.stack(*files)["Services"]
        assert service["TaskTemplate"]["ContainerSpec"].get("Hosts", []) == kept + hosts


def test_settings_of_the_same_subnet_are_merged(directory: Directory) -> None:
    text = "services: {a: {image: a}}\nnetworks: {default: {ipam: {config: [{subnet: %s}]}}}"
    directory.write({"a": text % "10.1.0.0/24", "b": text % "10.1.0.0/24, gateway: 10.1.0.9"})
    [network] = directory.stack("a", "b")["Networks"]
    assert network["IPAM"]["Config"] == [{"Subnet": "10.1.0.0/24", "Gateway": "10.1.0.9"}]


@pytest.mark.parametrize(("words", "count"), [("--password $P --tls", 1), ("'$P' a$P", 0)])
def test_a_comment_in_a_command_gives_a_note(directory: Directory, words: str, count: int) -> None:
    directory.write({"c.yaml": f'services: {{a: {{image: a, command: "run {words}"}}}}'})
    found = directory.project("c.yaml", P="#1")
    stack_spec.convert_stack(found, "s")
    assert sum("begins with #" in note for note in found.notes) == count


def test_labels_of_a_mount_add_to_those_of_the_volume(directory: Directory) -> None:
    text = """
        services: {a: {image: a, volumes: [{source: v, target: /v, volume: {labels: {a: b}}}]}}
        volumes: {v: {labels: {c: d}}}
    """
    directory.write({"c.yaml": text})
    [mount] = directory.stack()["Services"][0]["TaskTemplate"]["ContainerSpec"]["Mounts"]
    assert set(mount["VolumeOptions"]["Labels"]) == {"a", "c", "com.docker.stack.namespace"}


@pytest.mark.parametrize("mark", ["", "!override"])
def test_marks_apply_within_an_extended_file(directory: Directory, mark: str) -> None:
    base = f"""
        services: {mark}
          dev: {{image: a, ports: ["5432:5432"], cap_add: [A]}}
          live: {{extends: {mark} dev, ports: !reset [], cap_add: !override [B]}}
    """
    directory.write({"c.yaml": "services: {a: {extends: {file: b, service: live}}}", "b": base})
    [service] = directory.stack()["Services"]
    assert "EndpointSpec" not in service
    assert service["TaskTemplate"]["ContainerSpec"]["CapabilityAdd"] == ["B"]


@pytest.mark.parametrize("base", ["", "services: [live]", "services: {live: !reset null}"])
def test_an_extended_file_needs_the_service(directory: Directory, base: str) -> None:
    directory.write({"c.yaml": "services: {a: {extends: {file: b, service: live}}}", "b": base})
    with pytest.raises(Invalid, match="there is no service live in b"):
        directory.stack()


def test_services_can_share_an_env_file_that_is_a_pipe(directory: Directory) -> None:
    reading, writing = os.pipe()
    with open(reading, "rb"):
        with open(writing, "wb") as pipe:
            pipe.write(b"A=1\n")
        text = f"services: {{a: &a {{image: a, env_file: /dev/fd/{reading}}}, b: *a}}"
        directory.write({"c.yaml": text})
        services = directory.stack()["Services"]
    assert [one["TaskTemplate"]["ContainerSpec"].get("Env") for one in services] == [["A=1"]] * 2


def test_naming_a_network_called_test_again_keeps_its_settings(directory: Directory) -> None:
    text = "services: {a: {image: a, networks: [test]}}\nnetworks: {test: {internal: true}}"
    directory.write({"a": text, "b": "networks: {test: }"})
    assert directory.stack("a", "b") == directory.stack("a")


@pytest.mark.parametrize(("profile", "count"), [("prod", 1), ("nonprod", 2)])
def test_a_single_profile_matches_as_a_whole(
    directory: Directory, profile: str, count: int
) -> None:
    directory.write({"c.yaml": "services: {a: {image: a}, b: {image: b, profiles: nonprod}}"})
    assert len(directory.stack(profiles=(profile,))["Services"]) == count
