"""Tests which clients can use the console's server, and that it forwards the daemon's answers."""

import base64
import json

import aiohttp
import pytest
from aiohttp import web

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, MalformedResponse
from cli.console.compose_deploy import compose_to_spec, deploy, plan
from cli.console.daemon_client import DaemonClient
from cli.console.server import ConsoleServer
from cli.console.websocket_channels import OPEN_MAX
from common.compose.spec_diff import describe_changes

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
  web: {image: web, env_file: /app/a.env, environment: [MODE=live, OLD=1, FROM_SHELL]}
secrets: {key: {file: /app/key}, token: {environment: TOKEN, name: own}}
configs: {site: {file: /app/site}}
"""
VARIABLES = {"shop_web": ["FROM_FILE=a=b", "FROM_SHELL=x", "MODE=live", "OLD=1"]}


def test_unchanged_entries_keep_what_was_deployed_from_other_files():
    source = DEPLOYED.replace("MODE=live, OLD=1", "MODE=test")
    spec, notes = compose_to_spec("shop", source, DEPLOYED, VARIABLES)
    assert (spec["KeptSecrets"], spec["KeptConfigs"]) == (["shop_key", "own"], ["shop_site"])
    env = spec["Services"][0]["TaskTemplate"]["ContainerSpec"]["Env"]
    assert env == ["FROM_FILE=a=b", "FROM_SHELL=x", "MODE=test"]
    assert "services.web keeps its deployed FROM_FILE, FROM_SHELL" in notes
    assert "/app/key" in spec["Source"]
    assert "/app/a.env" in spec["Source"]


@pytest.mark.parametrize("path", ["/app/a.env", "/app/key", "/app/site"])
def test_a_changed_entry_needs_its_file(path):
    with pytest.raises(CliError, match="the console has no other files"):
        compose_to_spec("shop", DEPLOYED.replace(path, "/app/compose.yaml"), DEPLOYED, VARIABLES)


def test_services_with_the_name_of_a_built_image_keep_the_build():
    deployed = "services: {web: {build: /app, image: app}, worker: {image: app}}\n"

    def images(source: str) -> list[str]:
        variables = {"shop_web": [], "shop_worker": []}
        spec, _ = compose_to_spec("shop", source, deployed, variables, {*variables})
        return [each["TaskTemplate"]["ContainerSpec"]["Image"] for each in spec["Services"]]

    assert [image.rpartition(":")[2] for image in images(deployed)] == ["to-be-built"] * 2
    assert images(deployed.replace("image: app", "image: team/app")) == ["team/app"] * 2


def test_a_built_service_keeps_its_image_unless_its_build_has_changed():
    deployed = "services: {web: {build: {context: /app, secrets: [key]}}}\n"
    deployed += "secrets: {key: {file: /app/key}}"
    spec, notes = compose_to_spec("shop", deployed, deployed, {"shop_web": []})
    assert "services.web keeps its deployed image" in notes
    assert "KeptSecrets" not in spec
    with pytest.raises(CliError, match="the console has no files to build"):
        compose_to_spec("shop", deployed.replace("/app,", "/other,"), deployed, {"shop_web": []})


async def test_a_lost_connection_during_a_deployment_is_reported(monkeypatch):
    def lose(*_, **__):
        raise MalformedResponse("connection closed")

    monkeypatch.setattr(Client, "get", lose)
    source = "services: {web: {image: web}}"
    with pytest.raises(CliError, match="see whether the stack has changed"):
        await deploy(Client("unix:///none"), "shop", source, "", None)


@pytest.mark.parametrize(
    ("history", "after"),
    [
        (None, None),  # a daemon before 0.4.0
        ({"Enabled": False}, None),
        ({"Enabled": True}, 0),
        ({"Enabled": True, "Deployments": [{"Number": 7}, {"Number": 6}]}, 7),
    ],
)
async def test_a_deployment_follows_its_plan_if_the_cluster_stores_them(
    monkeypatch, history, after
):
    def get(_, path, **__):
        if history is None or not path.endswith("/deployments"):
            raise ApiError(404, "not found")
        return history

    posted = []
    monkeypatch.setattr("cli.console.compose_deploy.pin_stack_images", lambda *_: None)
    monkeypatch.setattr(Client, "get", get)
    monkeypatch.setattr(
        Client, "post", lambda _, *sent, **query: posted.append((*sent, query)) or {}
    )
    client, source = Client("unix:///none"), "services: {web: {image: web}}"
    assert (await plan(client, "shop", source))["After"] == after
    await deploy(client, "shop", source, "why", after)
    path = "/shoal/stacks/shop" + ("" if after is None else "/deployments")
    assert [(one[0], one[2]) for one in posted] == [(path, {"dryRun": True}), (path, {})]
    body = posted[1][1]
    if after is not None:
        assert (body["After"], body["Message"]) == (after, "why")
        body = body["Stack"]
    assert [service["Name"] for service in body["Services"]] == ["shop_web"]


def test_the_variables_of_an_optional_file_are_not_dropped_with_another_file():
    deployed = DEPLOYED.replace("/app/a.env", "[/b.env, {path: /a.env, required: false}]")
    with pytest.raises(CliError, match=r"web\.env_file: the console has no other files"):
        compose_to_spec("shop", deployed.replace("/b.env, ", ""), deployed, VARIABLES)


@pytest.mark.parametrize("is_changed", [True, False])
@pytest.mark.parametrize(
    "entry",
    [
        "build: /app",
        "image: web, env_file: /a.env",
        "image: web, env_file: [{path: /a.env, required: false}]",
        "image: web, environment: [KEY]",
    ],
)
async def test_nothing_is_kept_of_a_service_that_a_failed_migration_has_held_back(
    monkeypatch, entry, is_changed
):
    source = f"services: {{web: {{{entry}}}}}"
    step = {"Name": "shop_web", "IsHeld": True, "IsChanged": is_changed}
    template = {"ContainerSpec": {"Image": "old", "Env": ["KEY=old"]}}
    service = {"Spec": {"Name": "shop_web", "Labels": {}, "TaskTemplate": template}}
    answers = {
        "deployments": {"Enabled": True, "Deployments": [{"Number": 2, "Services": [step]}]},
        "shop": {"Source": source},
        "services": [service],
        "shop_web": service,
    }
    monkeypatch.setattr("cli.console.compose_deploy.pin_stack_images", lambda *_: None)
    monkeypatch.setattr(Client, "get", lambda _, path, **__: answers[path.rpartition("/")[2]])
    monkeypatch.setattr(Client, "post", lambda *_, **__: {})
    client = Client("unix:///none")
    if is_changed:
        with pytest.raises(CliError, match="does not run the deployed file"):
            await plan(client, "shop", source)
    else:
        assert "keeps its deployed" in (await plan(client, "shop", source))["Notes"][0]
    assert (await plan(client, "shop", "services: {web: {image: web}}"))["Notes"] == []


@pytest.mark.parametrize(
    ("state", "is_ready", "is_undone"),
    [
        ("rollback_completed", True, True),
        (None, False, True),  # scaled after the rollback
        ("completed", True, False),  # changed by hand
    ],
)
@pytest.mark.parametrize(
    ("entry", "wanted", "lacks"),
    [
        ("build: /app", {"Image": "new"}, "image"),
        ("build: /app", {"Image": "long" * 20}, "image"),
        ("build: /app", {"User": "new"}, ""),
        ("image: web, env_file: /a.env", {"Env": ["KEY=old", "MORE=1"]}, "variables"),
        ("image: web, environment: [A=1, KEY]", {"Env": ["A=1", "KEY=new"]}, "variables"),
        ("image: web, env_file: /a.env, environment: [A=1]", {"Env": ["A=1", "KEY=old"]}, ""),
        ("image: web, env_file: /a.env", {"Image": "web"}, ""),
    ],
)
async def test_what_a_rollback_of_a_service_has_undone_is_not_kept(
    monkeypatch, state, is_ready, is_undone, entry, wanted, lacks
):
    source, old = f"services: {{web: {{{entry}}}}}", {"Image": "old", "Env": ["KEY=old"]}
    step = {"Name": "shop_web", "IsHeld": False, "IsChanged": True, "IsReady": is_ready}
    change = {
        "Kind": "service",
        "Name": "shop_web",
        "Changed": [*describe_changes(old | wanted, old)],
    }
    spec = {"Name": "shop_web", "Labels": {}, "TaskTemplate": {"ContainerSpec": old}}
    service = {"Spec": spec, "UpdateStatus": state and {"State": state}}
    last = {"Number": 2, "Services": [step]}
    answers = {
        "deployments": {"Enabled": True, "Deployments": [last], "Changes": [change]},
        "shop": {"Source": source},
        "services": [service],
        "shop_web": service,
    }
    monkeypatch.setattr("cli.console.compose_deploy.pin_stack_images", lambda *_: None)
    monkeypatch.setattr(Client, "get", lambda _, path, **__: answers[path.rpartition("/")[2]])
    monkeypatch.setattr(Client, "post", lambda *_, **__: {})
    client = Client("unix:///none")
    if is_undone and lacks:
        with pytest.raises(CliError, match=f"does not have its {lacks}"):
            await plan(client, "shop", source)
    else:
        assert "keeps its deployed" in (await plan(client, "shop", source))["Notes"][0]


@pytest.mark.parametrize("entry", ["env_file: [{path: /a, required: false}]", "environment: [KEY]"])
def test_a_renamed_service_does_not_lose_its_variables_silently(entry):
    deployed = f"services: {{web: {{image: web, {entry}}}}}"
    _, notes = compose_to_spec(
        "shop", deployed.replace("web:", "app:"), deployed, {"shop_web": ["KEY=1"]}
    )
    assert "services.app gets no variables from other files or from your shell" in notes
