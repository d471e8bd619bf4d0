"""Keys get the meaning of Compose, except in the services that an earlier release deployed."""

import itertools

import pytest

from common.compose import docker_socket, stack_spec
from common.compose.swarm_ignored_keys import DeployedStack, apply_compose_semantics, container_spec
from common.errors import Invalid
from common.model import task_template

# Keys of a service, each with a text in its translated spec
KEYS = {
    "shm_size: 1k": "'Target': '/dev/shm', 'TmpfsOptions': {'SizeBytes': 1024",
    "entrypoint: [], command: run": "'Command': ['']",
    "volumes: [/var/lib/db]": "'Source': 's_a-var-lib-db'",
    "hostname: other": "'Aliases': ['a', 'other']",
}
SOCKET = "volumes: ['/var/run/docker.sock:/var/run/docker.sock:ro']"


@pytest.fixture
def deploy(directory):
    def run(before=None, *, is_old=False, node="", **services):
        lines = (f"  {name}: {{image: a, {keys}}}\n" for name, keys in services.items())
        directory.write({"c.yaml": "services:\n" + "".join(lines)})
        project = directory.project("c.yaml")
        spec, _ = stack_spec.convert_stack_and_builds(project, "s")
        if not is_old:
            apply_compose_semantics(spec, project, before or DeployedStack())
            docker_socket.replace_docker_socket(spec, before or DeployedStack(), node)
        specs = {one["Name"]: one for one in spec["Services"]}
        return DeployedStack(specs, spec.get("Labels", {}), lambda: project.tree)

    return run


@pytest.mark.parametrize("is_old", [False, True])
def test_an_unchanged_file_changes_no_service(deploy, is_old):
    for chosen in (one for size in range(5) for one in itertools.combinations(KEYS, size)):
        keys = ", ".join(chosen)
        first = deploy(a=keys, is_old=is_old)
        assert all((KEYS[key] in str(first.services)) is not is_old for key in chosen)
        second = deploy(first, a=keys)
        assert first.services == second.services == deploy(second, a=keys).services


@pytest.mark.parametrize("keys", KEYS)
def test_an_added_key_is_translated_also_after_a_failed_update(deploy, keys):
    old = deploy(a="", is_old=True)
    edited = deploy(old, a=keys)
    assert KEYS[keys] in str(edited.services)
    assert deploy(edited._replace(services=old.services), a=keys).services == edited.services


def test_only_a_possible_setup_step_may_complete(deploy):
    found = deploy(
        setup="",
        server="ports: [80]",
        swarm="deploy: {replicas: 1}",
        awaited="",
        app="restart: always, depends_on: {awaited: {condition: service_completed_successfully}}",
    )
    assert [name for name, one in found.services.items() if "on-failure" in str(one)] == ["s_setup"]


@pytest.mark.parametrize(
    "keys",
    ["volumes: [/d], scale: 2", "volumes: [/app/node_modules]", "volumes: ['/a:/a', /a/b]",
     "tmpfs: '/d:uid=1'", "volumes: [/d], deploy: {mode: global}"],
)  # fmt: skip
def test_scratch_volumes_stay_anonymous(deploy, keys):
    assert "Source" not in container_spec(deploy(a=keys).services["s_a"])["Mounts"][-1]


def test_a_volume_keeps_its_name_with_more_replicas(deploy):
    assert "s_a-d" in str(deploy(deploy(a="volumes: [/d]"), a="volumes: [/d], scale: 2").services)


def test_an_alias_stands_for_one_service(deploy):
    found = deploy(
        a="hostname: b", b="hostname: b.test, links: ['a:db']", c="hostname: x", d="hostname: x"
    )
    aliases = [one["TaskTemplate"]["Networks"][0]["Aliases"] for one in found.services.values()]
    assert aliases == [["a", "db"], ["b"], ["c"], ["d"]]


def test_the_socket_stays_with_the_services_that_it_was_granted_to(deploy):
    later = deploy(deploy(a=SOCKET, b="", node="m2"), a=SOCKET, b=SOCKET).services.values()
    sources = [container_spec(one)["Mounts"][0]["Source"] for one in later]
    assert sources == ["/run/shoal/shoal.sock", "/var/run/docker.sock"]
    assert all("node.hostname == m2" in str(one) for one in later)
    assert "m2" not in str(deploy(deploy(a=SOCKET, node="m2"), a="").services)


def test_the_label_for_the_api_replaces_the_mount_of_the_socket(deploy):
    found = deploy(a=SOCKET + ", deploy: {labels: {shoal.api: view}}")
    assert not container_spec(found.services["s_a"])["Mounts"]


def test_an_address_implies_the_mode_host_also_in_a_merged_range(directory):
    text = "services: {a: {image: a, ports: [%s]}}"
    later = "{target: 81, published: 81, host_ip: 127.0.0.1}, '[::1]:80:80'"
    directory.write({"a.yaml": text % "'127.0.0.1:80-81:80-81'", "b.yaml": text % later})
    ports = directory.stack("a.yaml", "b.yaml")["Services"][0]["EndpointSpec"]["Ports"]
    assert [(one["HostIp"], one["PublishMode"]) for one in ports] == [("127.0.0.1", "host")] * 2


def test_bridges_and_names_with_dots(directory):
    text = """
        services: {a.test: {image: a, networks: [n.x]}, b: {image: a, depends_on: [a.test]}}
        networks: {n.x: {driver: bridge, driver_opts: {com.docker.network.bridge.name: br0}}}
    """
    directory.write({"c.yaml": text})
    found = directory.stack()
    first, second = found["Services"]
    assert found["Networks"][0] == {"Name": "s_n-x", "Driver": "overlay"}
    assert first["TaskTemplate"]["Networks"] == [
        {"Target": "s_n-x", "Aliases": ["a-test", "a.test"]}
    ]
    assert second["Labels"] == {"shoal.depends_on": "a-test:started"}
    directory.write({"c.yaml": text.replace("name: br0", "host_binding_ipv4: 127.0.0.1")})
    with pytest.raises(Invalid, match="write the address in ports:"):
        directory.stack()


def test_network_host_publishes_no_ports(service):
    assert service("network_mode: host\nports: [80]") == service("network_mode: host")


@pytest.mark.parametrize("text", ["{{ year }}/{{ title }}", "{{.Name}}", "a{{b", "{{{x}}}"])
def test_the_templates_of_an_application_reach_it(deploy, text):
    found = deploy(a=f"environment: ['A={text}', 'B={{{{.Task.Slot}}}}']")
    names = task_template.TemplateContext({".Task.Slot": "1"}, {})
    lines = container_spec(found.services["s_a"])["Env"]
    assert [task_template.expand(line, names) for line in lines] == [f"A={text}", "B=1"]


@pytest.mark.parametrize("is_on", [False, True])
def test_an_ipv6_subnet_needs_ipv6(directory, is_on):
    network = {"enable_ipv6": is_on, "ipam": {"config": [{"subnet": "fd00::/64"}]}}
    file = {"services": {"a": {"image": "a"}}, "networks": {"default": network}}
    directory.write({"c.yaml": str(file)})
    assert ("fd00" in str(directory.stack()["Networks"])) is is_on


def test_a_quota_is_a_limit_of_cpus(service):
    assert service("cpu_quota: 50000")["TaskTemplate"] == service("cpus: 0.5")["TaskTemplate"]


def test_an_override_file_is_named_unless_the_files_are_chosen(directory):
    directory.write({"compose.yaml": "services: {}", "compose.override.yml": "name: other"})
    found = directory.project()
    assert found.override_note.endswith("add: -f compose.yaml -f compose.override.yml")
    assert not found.name
    assert not directory.project("compose.yaml").override_note


@pytest.mark.parametrize(
    ("keys", "may_end"),
    [
        ("image: 'postgres:17'", False),
        ("image: a, command: redis-server --save 60 1", False),
        ("image: a, expose: [9000]", False),
        ("image: 'postgres:17', command: psql -f /seed.sql", True),
    ],
)
def test_a_server_without_published_ports_is_always_restarted(directory, keys, may_end):
    directory.write({"c.yaml": f"services: {{a: {{{keys}}}}}"})
    project = directory.project("c.yaml")
    spec, _ = stack_spec.convert_stack_and_builds(project, "s")
    apply_compose_semantics(spec, project, DeployedStack())
    assert ("on-failure" in str(spec)) is may_end


def test_a_service_is_still_restarted_after_its_port_is_closed(deploy):
    closed = deploy(deploy(a="ports: [80]"), a="")
    assert "on-failure" not in str([closed.services, deploy(closed, a="").services])
