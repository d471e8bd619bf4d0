"""Tests which clients can use the console's server, and that it forwards the daemon's answers."""

import base64
import json

import aiohttp
import pytest
from aiohttp import web

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, MalformedResponse
from cli.console.compose_deploy import compose_to_stack, deploy, plan
from cli.console.daemon_client import DaemonClient
from cli.console.server import ConsoleServer
from cli.console.websocket_channels import OPEN_MAX
from cli.deploy.stack_images import ImageReport
from common.compose.swarm_ignored_keys import DeployedStack
from common.model.extension_labels import SOURCES

NAME = "<script>alert(1)</script>"


@pytest.fixture
async def daemon(tmp_path):
    """Run a daemon on a Unix socket that records all requests."""
    asked = []

    async def answer(request):
        asked.append((request.method, request.path_qs, await request.text()))
        if login := request.headers.get("X-Registry-Auth"):
            return web.Response(body=base64.urlsafe_b64decode(login))
        if request.path == "/missing":
            return web.json_response({"message": f"no {NAME}"}, status=404)
        if request.path == "/lines":
            response = web.StreamResponse()
            await response.prepare(request)
            for number in range(3):
                await response.write(b"%d\n" % number)
            return response
        return web.json_response([{"Name": NAME}])

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", answer)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.UnixSite(runner, str(tmp_path / "api.sock")).start()
    yield f"unix://{tmp_path}/api.sock", asked
    await runner.cleanup()


class Console:
    def __init__(self, session, base, server):
        self.session, self.base, self.server, self.token = session, base, server, ""

    async def sign_in(self):
        async with self.session.post("/session", json={"key": self.server.key}) as answer:
            self.token = (await answer.json())["token"]

    async def ask(self, method, path, **more):
        headers = {"X-Shoal-Token": self.token} | more.pop("headers", {})
        async with self.session.request(method, path, headers=headers, **more) as answer:
            return answer.status, await answer.text(), answer.headers


@pytest.fixture
async def console(daemon, tmp_path):
    page = tmp_path / "page"
    page.mkdir()
    (page / "index.html").write_text('<meta content="NONCE">')
    (page / "secret.txt").write_text("no part of the page")
    async with DaemonClient(daemon[0]) as upstream:
        server = ConsoleServer(Client(daemon[0]), upstream, page)
        runner = web.AppRunner(server.app())
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        base = f"http://127.0.0.1:{runner.addresses[0][1]}"
        async with aiohttp.ClientSession(base) as session:
            yield Console(session, base, server)
        await runner.cleanup()


async def test_requests_without_a_session_are_refused(console, daemon):
    for path in ("/api/services", "/socket", "/api/../api/info"):
        assert (await console.ask("GET", path))[0] == 401
    assert (await console.ask("POST", "/stack/shop", json={"source": ""}))[0] == 401
    assert daemon[1] == []


async def test_the_key_of_the_console_works_only_once(console):
    key = console.server.key
    await console.sign_in()
    assert (await console.ask("GET", "/api/services"))[0] == 200
    assert (await console.ask("POST", "/session", json={"key": key}))[0] == 401
    for body in ('{"key": null}', "[]", "{", '{"key": ""}'):
        assert (await console.ask("POST", "/session", data=body))[0] == 401


async def test_requests_from_other_websites_are_refused(console, daemon):
    await console.sign_in()
    port = console.base.rpartition(":")[2]
    for headers in (
        {"Host": f"evil.example:{port}"},
        {"Host": "127.0.0.1:1"},
        {"Origin": "http://evil.example"},
        {"Origin": "null"},
    ):
        status, text, _ = await console.ask("POST", "/api/containers/prune", headers=headers)
        assert status == 403, text
    assert daemon[1] == []


async def test_requests_are_forwarded_to_the_daemon_unchanged(console, daemon):
    await console.sign_in()
    status, text, headers = await console.ask(
        "POST", "/api/services/a%2Fb/update?version=3&x=a%26b", json={"Name": NAME}
    )
    assert status == 200
    assert json.loads(text) == [{"Name": NAME}]
    assert headers["Content-Type"].startswith("application/json")
    assert headers["X-Content-Type-Options"] == "nosniff"
    [(method, path, body)] = daemon[1]
    assert (method, path) == ("POST", "/services/a%2Fb/update?version=3&x=a%26b")
    assert json.loads(body) == {"Name": NAME}
    status, text, headers = await console.ask("GET", "/api/missing")
    assert (status, json.loads(text)) == (404, {"message": f"no {NAME}"})
    assert headers["Content-Type"].startswith("application/json")


async def test_an_image_is_looked_up_with_the_login_of_its_registry(console, tmp_path, monkeypatch):
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    logins = {"localhost:5999": {"username": "ann", "password": "word"}}
    (tmp_path / "config.json").write_text(json.dumps({"auths": logins}))
    await console.sign_in()
    assert "ann" in (await console.ask("GET", "/api/distribution/localhost:5999/a/web:1/json"))[1]
    assert "ann" not in (await console.ask("GET", "/api/distribution/localhost:5998/web/json"))[1]


async def test_the_page_can_load_nothing_from_other_servers(console):
    status, text, headers = await console.ask("GET", "/")
    assert status == 200
    policy = headers["Content-Security-Policy"]
    assert policy.startswith("default-src 'none'; script-src 'self';")
    assert "unsafe" not in policy
    nonce = text.partition('content="')[2].partition('"')[0]
    assert f"'nonce-{nonce}'" in policy
    assert (await console.ask("GET", "/"))[1] != text
    for path in ("/secret.txt", "/..%2fpage%2findex.html", "/.hidden.js", "/missing.js"):
        assert (await console.ask("GET", path))[0] == 404


async def test_several_streams_share_a_websocket(console):
    await console.sign_in()
    protocol = f"shoal.{console.token}"
    first = {"order": json.dumps({"open": 7, "path": "/lines"})}
    async with console.session.ws_connect("/socket", params=first, protocols=(protocol,)) as socket:
        await socket.send_str("no JSON")
        await socket.send_json({"open": 8, "path": "/missing"})
        received, ended = b"", {}
        while len(ended) < 2:
            message = await socket.receive(timeout=10)
            if message.type is aiohttp.WSMsgType.BINARY:
                assert message.data[:4] == b"\0\0\0\7"
                received += message.data[4:]
            else:
                end = json.loads(message.data)
                ended[end["ended"]] = end["error"]
    assert received == b"0\n1\n2\n"
    assert ended == {7: "", 8: f"no {NAME}"}


async def test_closed_streams_do_not_count_towards_the_limit(console):
    await console.sign_in()
    protocol = f"shoal.{console.token}"
    async with console.session.ws_connect("/socket", protocols=(protocol,)) as socket:
        for number in range(OPEN_MAX + 1):
            await socket.send_json({"open": number, "path": "/lines"})
            await socket.send_json({"close": number})
        await socket.send_json({"open": 100, "path": "/lines"})
        while True:
            message = await socket.receive(timeout=10)
            if message.type is aiohttp.WSMsgType.TEXT and "100" in message.data:
                assert json.loads(message.data) == {"ended": 100, "error": ""}
                break


async def test_a_websocket_without_the_token_is_refused(console):
    await console.sign_in()
    with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
        await console.session.ws_connect("/socket", protocols=("shoal.wrong",))
    assert refused.value.status == 401


def compose_to_spec(name, source, deployed="", built=()):
    """`built` are the deployed services whose images were built."""
    template = {"ContainerSpec": {"Image": "built"}}
    services = {name: {"Labels": {SOURCES: "x"}, "TaskTemplate": template} for name in built}
    stack, notes = compose_to_stack(name, source, DeployedStack(services, source=deployed))
    return stack.spec, notes


def test_compose_files_are_read_and_checked():
    spec, _ = compose_to_spec("shop", "services:\r\n  web:\r\n    image: web:1\r\n")
    assert [service["Name"] for service in spec["Services"]] == ["shop_web"]
    assert not spec.keys() & {"KeptSecrets", "KeptConfigs"}  # older managers refuse them
    with pytest.raises(CliError, match="image"):
        compose_to_spec("shop", "services:\n  web: {imag: web}\n")
    with pytest.raises(CliError, match=r"shoal stack deploy"):
        compose_to_spec("shop", "services:\n  web: {image: web, env_file: other.env}\n")


@pytest.mark.parametrize("path", [".", "./data", "../../etc", "~/data", "${UNSET:-.}"])
@pytest.mark.parametrize(
    ("mount", "volume"),
    [
        ("'PATH:/app'", "{}"),
        ("{type: bind, source: 'PATH', target: /app}", "{}"),
        ("'data:/app'", "{driver_opts: {type: none, o: bind, device: 'PATH'}}"),
    ],
)
def test_a_bind_mount_needs_an_absolute_path(mount, volume, path):
    source = f"services: {{web: {{image: web, volumes: [{mount}]}}}}\nvolumes: {{data: {volume}}}"
    with pytest.raises(CliError, match="use an absolute path"):
        compose_to_spec("shop", source.replace("PATH", path))
    spec, _ = compose_to_spec("shop", source.replace("PATH", "/srv/app"))
    assert "/srv/app" in str(spec["Services"][0]["TaskTemplate"]["ContainerSpec"]["Mounts"])


DEPLOYED = """
services:
  web: {image: web, environment: [MODE=live, OLD=1]}
secrets: {key: {file: /app/key}, token: {environment: TOKEN, name: own}}
configs: {site: {file: /app/site}}
"""


def test_unchanged_entries_keep_what_was_deployed_from_other_files():
    source = DEPLOYED.replace("MODE=live, OLD=1", "MODE=test")
    spec, notes = compose_to_spec("shop", source, DEPLOYED)
    assert (spec["KeptSecrets"], spec["KeptConfigs"]) == (["shop_key", "own"], ["shop_site"])
    env = spec["Services"][0]["TaskTemplate"]["ContainerSpec"]["Env"]
    assert env == ["MODE=test"]
    assert "secrets.key keeps its deployed data" in notes
    assert "/app/key" in spec["Source"]


@pytest.mark.parametrize("path", ["/app/key", "/app/site"])
def test_a_changed_entry_needs_its_file(path):
    with pytest.raises(CliError, match="the console has no other files"):
        compose_to_spec("shop", DEPLOYED.replace(path, "/app/compose.yaml"), DEPLOYED)


def test_services_with_the_name_of_a_built_image_keep_the_build():
    deployed = "services: {web: {build: /app, image: app}, worker: {image: app}}\n"

    def images(source: str) -> list[str]:
        spec, _ = compose_to_spec("shop", source, deployed, ["shop_web", "shop_worker"])
        return [each["TaskTemplate"]["ContainerSpec"]["Image"] for each in spec["Services"]]

    assert images(deployed) == ["built"] * 2
    assert images(deployed.replace("image: app", "image: team/app")) == ["team/app"] * 2


def test_a_built_service_keeps_its_image_unless_its_build_has_changed():
    deployed = "services: {web: {build: {context: /app, secrets: [key]}}}\n"
    deployed += "secrets: {key: {file: /app/key}}"
    spec, notes = compose_to_spec("shop", deployed, deployed, ["shop_web"])
    assert "services.web keeps its deployed image" in notes
    assert "KeptSecrets" not in spec
    with pytest.raises(CliError, match="the console has no files to build"):
        compose_to_spec("shop", deployed.replace("/app,", "/other,"), deployed, ["shop_web"])


async def test_a_lost_connection_during_a_deployment_is_reported(monkeypatch):
    def lose(*_, **__):
        raise MalformedResponse("connection closed")

    monkeypatch.setattr(Client, "get", lose)
    source = "services: {web: {image: web}}"
    with pytest.raises(CliError, match="see whether the stack has changed"):
        await deploy(Client("unix:///none"), "shop", source, "", None)


@pytest.mark.parametrize(("numbers", "after"), [((), 0), ((7, 6), 7)])
async def test_a_deployment_follows_its_plan(monkeypatch, numbers, after):
    def get(_, path, **__):
        if not path.endswith("/deployments"):
            raise ApiError(404, "not found")
        return {"TakesProjectFiles": True, "Deployments": [{"Number": n} for n in numbers]}

    posted = []
    monkeypatch.setattr(
        "cli.console.compose_deploy.pin_stack_images", lambda *_: ImageReport([], [])
    )
    monkeypatch.setattr(Client, "get", get)
    monkeypatch.setattr(
        Client, "post", lambda _, *sent, **query: posted.append((*sent, query)) or {}
    )
    client, source = Client("unix:///none"), "services: {web: {image: web}}"
    assert (await plan(client, "shop", source))["After"] == after
    await deploy(client, "shop", source, "why", after)
    path = "/shoal/stacks/shop/deployments"
    assert [(one[0], one[2]) for one in posted] == [(path, {"dryRun": True}), (path, {})]
    body = posted[1][1]
    assert (body["After"], body["Message"]) == (after, "why")
    assert [service["Name"] for service in body["Stack"]["Services"]] == ["shop_web"]


@pytest.mark.parametrize("state", ["succeeded", "failed"])
async def test_a_built_service_keeps_the_image_of_the_last_deployment(monkeypatch, state):
    source = "services: {web: {build: /app}}"

    def spec(image):
        template = {"ContainerSpec": {"Image": image}}
        return {"Name": "shop_web", "Labels": {SOURCES: image}, "TaskTemplate": template}

    pending = [spec("held")] if state == "failed" else []
    answers = {
        "deployments": {"TakesProjectFiles": True, "Deployments": [{"Number": 2}]},
        "shop": {"Source": source, "Services": 1, "Pending": pending},
        "services": [{"Spec": spec("running")}],
    }
    monkeypatch.setattr(Client, "get", lambda _, path, **__: answers[path.rpartition("/")[2]])
    monkeypatch.setattr(Client, "post", lambda _, path, body, **__: body)
    sent = (await plan(Client("unix:///none"), "shop", source))["Stack"]["Services"][0]
    assert sent["TaskTemplate"]["ContainerSpec"]["Image"] == ("held" if pending else "running")


@pytest.mark.parametrize("entry", ["env_file: [{path: /a, required: false}]", "environment: [KEY]"])
@pytest.mark.parametrize("name", ["web", "app"])
def test_variables_that_the_stack_has_not_stored_are_not_lost(entry, name):
    deployed = f"services: {{web: {{image: web, {entry}}}}}"
    source = deployed.replace("web:", f"{name}:")
    with pytest.raises(CliError, match="once in its checkout: shoal stack deploy shop"):
        compose_to_spec("shop", source, deployed, built=["shop_web"])
    _, notes = compose_to_spec("shop", source, "services: {db: {image: db}}", built=["shop_db"])
    assert f"services.{name} gets no variables from other files or from your shell" in notes
