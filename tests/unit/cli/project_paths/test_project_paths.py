"""What the relative paths of a compose file become, with real directories and a fake cluster."""

import json
import random
import shutil
import subprocess
from pathlib import Path

import msgspec
import pytest

from cli.client.errors import ApiError, CliError
from cli.console.compose_deploy import compose_to_stack
from cli.project_paths.project_directory import BYTES_MAX
from cli.project_paths.resolve_mounts import resolve_relative_mounts
from common.compose import project, stack_spec
from common.compose.stack_labels import unique_name_for_path
from common.compose.swarm_ignored_keys import DeployedStack
from common.errors import Invalid
from common.model import project_mounts
from common.model.stack import StackSpec
from manager.api import validate

SQLITE = "SQLite format 3\0rows"


class Cluster:
    """Answers like a cluster of two nodes that runs the last spec, and whose leader has 0.5.0."""

    def __init__(self):
        self.spec = {"Services": []}
        self.homes, self.secrets = set(), {}
        self.on_m1, self.m2_unknown = set(), ""
        self.is_admin = True

    def get(self, route):
        assert route == "/shoal/volume-homes"
        return [{"Volume": name} for name in self.homes]

    @property
    def deployed(self):
        services = [{"Labels": {}} | service for service in self.spec["Services"]]
        return DeployedStack(
            services={service["Name"]: service for service in services},
            labels=self.spec.get("Labels", {}),
            source=self.spec.get("Source", ""),
        )

    def edit_in_console(self, source):
        self.store(compose_to_stack("s", source, self.deployed, self)[0].spec)

    def post(self, _, body):
        if not self.is_admin:
            raise ApiError(403, "only for admins")
        found = dict.fromkeys(self.on_m1 & set(body["Paths"]), "directory")
        return [
            {"NodeID": "1", "Hostname": "m1", "Found": found},
            {"NodeID": "2", "Hostname": "m2", "Unknown": self.m2_unknown},
        ]

    def deploy(self, directory, *volumes, flags=(), image="app", **keys):
        file = {"services": {"web": {"image": image, "volumes": volumes, **keys}}}
        write(directory, {"compose.yaml": json.dumps(file)})
        home = {"HOME": str(directory.parent / "home")}
        found = project.load_project(project.LoadOptions(directory), home, Path.read_bytes)
        spec = stack_spec.convert_stack(found, "s")
        self.outcomes = resolve_relative_mounts(self, found, spec, flags, deployed=self.deployed)
        self.planned = spec
        found.problems.raise_if_any()
        self.store(spec | {"Source": stack_spec.render_yaml(found.with_relative_mounts())})

    def load_old_stack(self, directory, *volumes):
        """Run the stack as release 0.4.0 has stored it: with absolute paths, and no decisions."""
        file = {"services": {"web": {"image": "app", "volumes": volumes}}}
        write(directory, {"compose.yaml": json.dumps(file)})
        found = project.load_project(project.LoadOptions(directory), {}, Path.read_bytes)
        self.store(stack_spec.convert_stack(found, "s"))

    def store(self, spec):
        typed = msgspec.json.decode(json.dumps(spec), type=StackSpec)
        validate.service(typed.services[0])
        self.container = typed.services[0].task_template.container_spec
        project_mounts.check(self.container)
        self.secrets = {
            one.name: self.secrets[one.name] if one.name in typed.kept_secrets else one.data
            for one in typed.secrets
        }
        self.spec = json.loads(json.dumps(spec))
        for one in self.container.mounts:
            self.homes.add(one.source if one.type == "volume" else f"s:{one.source}")

    def remove_stack(self):
        self.spec, self.secrets = {"Services": []}, {}

    @property
    def mounts(self):
        return {
            one.target: str(
                Path(one.source, one.volume_options.subpath if one.volume_options else "")
            )
            for one in self.container.mounts
        }

    def sent(self):
        for mount in project_mounts.from_spec(self.container):
            for file in project_mounts.unpack([self.secrets[name] for name in mount.secrets]):
                if file.data is not None:
                    yield str(Path(mount.target, file.path)), file

    @property
    def files(self):
        return {path: file.data.decode() for path, file in self.sent()}


def write(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def add_to_git(directory):
    for words in (["init", "-q"], ["add", "."]):
        subprocess.run(["git", "-C", directory, *words], check=True)


@pytest.fixture
def cluster():
    return Cluster()


@pytest.fixture
def ann(tmp_path):
    return tmp_path / "ann"


@pytest.fixture
def bob(tmp_path):
    return tmp_path / "bob"


def test_each_kind_of_path_is_the_same_from_every_checkout(cluster, ann, bob):
    write(ann, {"a.conf": "a", "site/x/i": "i", "dags/d": "d", "data/.gitkeep": "", "a.db": ""})
    volumes = ("./a.conf:/a", "./site:/site:ro", "./dags:/dags", "./data/:/data", "./a.db:/acme")
    volumes += ("./data/x:/x:ro", "./v/new:/new", "/etc/localtime:/t:ro")
    cluster.deploy(ann, *volumes)
    assert cluster.files == {"/a": "a", "/site/x/i": "i", "/dags/d": "d", "/acme": ""}
    assert cluster.mounts == {
        "/dags": "s_dags",
        "/data": "s_data",
        "/acme": f"{unique_name_for_path('s', './a.db')}/a.db",
        "/x": "s_data/x",
        "/new": "s_v.new",
        "/t": "/etc/localtime",
    }
    first = cluster.spec
    cluster.deploy(shutil.copytree(ann, bob), *volumes)
    assert cluster.spec == first
    assert not any(one.is_news for one in cluster.outcomes)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(40))
def test_data_never_changes_its_place_and_all_files_arrive(cluster, tmp_path, seed):
    rng, places = random.Random(seed), {}
    paths = ["a", "a/b", "a/b/c", "a/d", "a-b", "a.b", "a b", "é", "x" * 80, "x" * 81]
    for turn in range(6):
        checkout, chosen = tmp_path / str(turn), rng.sample(paths, 4)
        write(checkout, {f"{path}/f": f"{path} {turn}" for path in paths})
        cluster.deploy(
            checkout, *(f"./{p}:/{paths.index(p)}:{rng.choice(['ro', 'rw'])}" for p in chosen)
        )
        for path in chosen:
            target = f"/{paths.index(path)}"
            for inner in (one for one in paths if Path(one).is_relative_to(path)):
                assert cluster.files[f"{target}{inner.removeprefix(path)}/f"] == f"{inner} {turn}"
            if path in places or target in cluster.mounts:
                assert places.setdefault(path, cluster.mounts[target]) == cluster.mounts[target]
        assert len(set(places.values())) == len(places)


def test_a_path_and_a_named_volume_stay_apart(cluster, ann):
    text = "services: {web: {image: a, volumes: ['./db:/a', 'db:/b']}}\nvolumes: {db: {}}"
    write(ann, {"compose.yaml": text})
    found = project.load_project(project.LoadOptions(ann), {}, Path.read_bytes)
    spec = stack_spec.convert_stack(found, "s")
    resolve_relative_mounts(cluster, found, spec, deployed=cluster.deployed)
    cluster.store(spec)
    own = cluster.mounts["/a"]
    assert own != cluster.mounts["/b"]
    cluster.remove_stack()
    cluster.deploy(ann, "./db:/a")
    assert cluster.mounts["/a"] == own


@pytest.mark.parametrize(
    ("image", "files"),
    [
        ("redis", {"data/anything": "x"}),
        ("app", {"data/18/docker/PG_VERSION": "18", "data/18/docker/base/1": "x"}),
        ("app", {"data/app": SQLITE, "data/app-wal": "x", "data/jwt.pem": "x"}),
        ("app", {"data/app.mv.db": "H:2,block:9," * 20 + "\0"}),
    ],
)
def test_a_local_database_is_never_sent_and_asked_about_once(cluster, ann, image, files):
    write(ann, files)
    with pytest.raises(Invalid, match=r"database is not sent.*--path \./data=volume"):
        cluster.deploy(ann, "./data:/data", image=image)
    for flags in (["data=volume"], []):
        cluster.deploy(ann, "./data:/data", image=image, flags=flags)
        assert (cluster.files, cluster.mounts) == ({}, {"/data": "s_data"})
    cluster.deploy(ann, "./data:/data", image=image, flags=["data=copy"])
    assert set(cluster.files) <= {"/data/jwt.pem"}


def test_a_mounted_sqlite_file_starts_empty_in_a_volume(cluster, ann):
    write(ann, {"db": SQLITE})
    cluster.deploy(ann, "./db:/db", flags=["db=volume"])
    assert (cluster.files, cluster.mounts) == ({"/db": ""}, {"/db": "s_db/db"})


@pytest.mark.parametrize(
    ("mount", "other", "replicas", "is_kept"),
    [
        ("./config.php:/app/config.php", "./data:/d", 1, True),
        ("./acme.json:/etc/acme.json", "./data:/d:ro", 1, True),
        ("./config.php:/app/config.php:ro", "./data:/d", 1, False),
        ("./config.php:/app/config.php", "./data:/d", 2, False),
        ("./config.php:/app/config.php", "./file:/f", 1, False),
        ("./config.php:/etc/config.php", "./data:/d", 1, False),
        ("./empty.css:/www/empty.css", "./file:/f", 2, False),
        ("./custom.env:/etc/custom.env", "./file:/f", 1, False),
        ("./empty.css:/www/empty.css", "./file:/f", 1, False),
        ("./custom.env:/app/.env.local", "./file:/f", 1, False),
        ("./list.txt:/app/list.txt", "./file:/f", 1, True),
        ("./list.txt:/app/custom.scss", "./file:/f", 1, False),
        ("./list.txt:/app/local.ts", "./file:/f", 1, False),
        ("./list.txt:/www/favicon.ico", "./file:/f", 1, False),
        ("./list.txt:/www/robots.txt", "./file:/f", 1, False),
        ("./list.txt:/app/list.csv", "./file:/f", 1, True),
        ("./list.txt:/app/list.txt:ro", "./file:/f", 1, False),
        ("./list.txt:/app/list.txt", "./file:/f", 2, False),
    ],
)
def test_a_file_that_programs_write_is_in_a_volume(cluster, ann, mount, other, replicas, is_kept):
    write(ann, {"config.php": "c", "acme.json": "{}", "file": "f", "empty.css": ""})
    write(ann, {"custom.env": "", "list.txt": ""})
    cluster.deploy(ann, mount, other, scale=replicas)
    source, target = mount.split(":")[:2]
    assert (target in cluster.mounts) == is_kept
    assert cluster.files[target] == (ann / source).read_text()


def test_data_files_can_be_written_without_root_unless_they_have_keys(cluster, ann):
    write(ann, {"a.db": "", "b.sqlite3": SQLITE, "certs.json": "", "acme.json": ""})
    (ann / "certs.json").chmod(0o600)
    volumes = ("./a.db:/a", "./b.sqlite3:/b", "./certs.json:/c", "./acme.json:/d")
    cluster.deploy(ann, *volumes, flags=["b.sqlite3=volume"])
    assert [file.mode for _, file in cluster.sent()] == [0o666, 0o666, 0o600, 0o600]


def test_the_data_beside_a_log_stays_here_even_without_git(cluster, ann):
    write(ann, {"data/key": "k", "data/app.log": "started", "theme/logo.bin": "\0"})
    volumes = "./data:/d", "./theme:/t"
    with pytest.raises(Invalid, match=r"--path \./data=volume"):
        cluster.deploy(ann, *volumes)
    cluster.deploy(ann, *volumes, flags=["data=volume"])
    assert list(cluster.files) == ["/t/logo.bin"]


@pytest.mark.parametrize("volumes", [["./c:/c:ro"], ["./c:/c"], ["./c:/c", "./c/tls:/t"]])
def test_a_checkout_without_the_ignored_files_does_not_delete_them(cluster, ann, bob, volumes):
    for checkout in (ann, bob):
        write(checkout, {"c/a": "a", ".gitignore": "tls\n"})
        add_to_git(checkout)
    write(ann, {"c/tls/key": "k"})
    flags = [f"{volumes[-1].split(':')[0]}=copy"]
    cluster.deploy(ann, *volumes, flags=flags)
    source = cluster.spec["Source"]
    cluster.edit_in_console(source)
    with pytest.raises(Invalid, match=f"git ignores.*--path {flags[0]}"):
        cluster.deploy(bob, *volumes)
    cluster.deploy(bob, *volumes, flags=flags)
    cluster.deploy(bob, *volumes)
    assert cluster.files == {"/c/a": "a"}


@pytest.mark.parametrize("name", ["db.json", "acme.json", "app.log"])
def test_what_a_local_run_writes_to_a_mounted_file_is_sent_only_on_request(cluster, ann, name):
    write(ann, {name: "", ".gitignore": "*.json\n"})
    add_to_git(ann)
    cluster.deploy(ann, f"./{name}:/f")
    first = cluster.spec
    write(ann, {name: "local"})
    cluster.deploy(ann, f"./{name}:/f")
    assert cluster.spec == first
    cluster.deploy(ann, f"./{name}:/f", flags=[f"{name}=copy"])
    assert cluster.files == {"/f": "local"}


@pytest.mark.parametrize("path", ["./config", "../shared"])
def test_a_directory_can_be_a_repository_of_its_own(cluster, ann, path):
    ann.mkdir()
    write(ann / path, {"a.yaml": "a", "session": "s", ".gitignore": "session\n"})
    add_to_git(ann / path)
    cluster.deploy(ann, f"{path}:/c", flags=[f"{path}=volume"])
    assert cluster.files == {"/c/a.yaml": "a"}


def test_a_directory_that_is_only_read_can_leave_its_volume(cluster, ann):
    write(ann, {"conf/a": "a"})
    for mount in ("./conf:/c", "./conf:/c:ro"):
        cluster.deploy(ann, mount)
        assert cluster.mounts == {"/c": "s_conf"}
        assert cluster.outcomes[0].text == "volume s_conf, with 1 file of the project"
    for flags in (["conf=copy"], []):
        cluster.deploy(ann, "./conf:/c:ro", flags=flags)
        assert (cluster.mounts, cluster.files) == ({}, {"/c/a": "a"})
    cluster.deploy(ann, "./conf:/c")
    assert cluster.mounts == {"/c": "s_conf"}


def test_a_later_local_run_changes_nothing(cluster, ann):
    write(ann, {"app/app.ini": "a", ".gitignore": "uploads\n"})
    add_to_git(ann)
    cluster.deploy(ann, "./app:/app")
    first = cluster.spec
    for files in ({"app/uploads/1": "x"}, {"app/app.db": SQLITE, "app/key": "x"}):
        write(ann, files)
        cluster.deploy(ann, "./app:/app")
        assert cluster.spec == first
        assert "app/uploads" in cluster.outcomes[0].warning
    shutil.rmtree(ann / ".git")  # now app.ini looks like a leftover, too
    with pytest.raises(Invalid, match="=copy"):
        cluster.deploy(ann, "./app:/app")


def test_the_home_directory_is_sent_only_on_request(cluster, ann):
    write(ann.parent, {"home/.app/token": "x"})
    with pytest.raises(Invalid, match="home directory"):
        cluster.deploy(ann, "~/.app:/a:ro")
    cluster.deploy(ann, "~/.app:/a:ro", flags=["~/.app=copy"])
    assert cluster.files == {"/a/token": "x"}


def test_placeholders_are_sent_unless_they_stand_for_an_empty_volume(cluster, ann):
    write(ann, {"a/.keep": "", "b/.keep": "", "b/f": "f", "c/.keep": "a note", "d/.gitkeep": "\n"})
    cluster.deploy(ann, "./a:/a:ro", "./b:/b", "./c:/c", "./d:/d")
    assert set(cluster.files) == {"/a/.keep", "/b/.keep", "/b/f", "/c/.keep"}


@pytest.mark.parametrize("mount", ["./c:/c", "./c:/c:ro", "./c/link:/c", "./c/link/f:/c"])
def test_links_are_followed_only_within_the_project(cluster, ann, bob, mount):
    write(ann, {"c/.gitignore": "", "other/f": "own"})
    write(bob, {"f": "private"})
    (ann / "c/link").symlink_to(bob)
    with pytest.raises(Invalid, match="leads out of the project"):
        cluster.deploy(ann, mount)
    (ann / "c/link").unlink()
    (ann / "c/link").symlink_to("../other")
    cluster.deploy(ann, mount)
    assert list(cluster.files.values()) == ["own"]


def test_all_problems_are_reported_at_once(cluster, ann):
    write(ann, {"big/f": "x" * (BYTES_MAX + 1), "loop/f": ""})
    (ann / "loop/self").symlink_to(".")
    with pytest.raises(Invalid) as caught:
        cluster.deploy(ann, "./big:/app", "./loop:/l", "./nginx.conf:/n")
    for text in ("COPY ./big /app", "loop of links", 'nginx.conf": it is missing'):
        assert text in str(caught.value)


def test_the_largest_file_arrives_and_the_limit_is_for_all_paths(cluster, ann):
    write(ann, {"a": "x" * BYTES_MAX, "b": "x"})
    cluster.deploy(ann, "./a:/a")
    assert len(cluster.files["/a"]) == BYTES_MAX
    with pytest.raises(Invalid, match="at most 2 MiB"):
        cluster.deploy(ann, "./a:/a", "./b:/b")


def test_only_keys_stay_private(cluster, ann):
    for name, mode in {
        "c/a.sql": 0o600,
        "c/a.key": 0o400,
        "c/run": 0o700,
        "c/a.png": 0o600,
    }.items():
        write(ann, {name: "x"})
        (ann / name).chmod(mode)
    cluster.deploy(ann, "./c:/c:ro")
    modes = {file.path: file.mode for _, file in cluster.sent()}
    assert modes == {"a.sql": 0o644, "a.key": 0o600, "run": 0o755, "a.png": 0o644}


def test_a_checkout_that_lacks_a_path_takes_nothing_away(cluster, ann, bob):
    write(ann, {"conf": "c", "data/seed": "s"})
    cluster.deploy(ann, "./conf:/c", "./data:/d")
    with pytest.raises(Invalid, match="was deployed, but is missing"):
        cluster.deploy(bob, "./conf:/c", "./data:/d")
    assert set(cluster.planned["KeptSecrets"]) == set(cluster.secrets)
    cluster.deploy(bob, "./data:/d")
    assert cluster.files == {"/d/seed": "s"}


@pytest.mark.parametrize("reason", ["node", "create", "old", "flag"])
@pytest.mark.parametrize("is_removed", [False, True])
def test_a_bind_mount_keeps_its_source(cluster, ann, bob, reason, is_removed):
    mount, source = {"type": "bind", "source": "data", "target": "/d"}, str(ann / "data")
    mount |= {"bind": {"create_host_path": True}} if reason == "create" else {}
    cluster.on_m1 = {source} if reason == "node" else set()
    if reason == "old":
        cluster.load_old_stack(ann, mount)
    else:
        cluster.deploy(ann, mount, flags=["./data=bind"] if reason == "flag" else [])
    assert ("node.hostname==m1" in str(cluster.spec)) == (reason == "node")
    cluster.on_m1 = {source}
    if is_removed:
        cluster.remove_stack()
    cluster.deploy(bob, mount)
    assert cluster.mounts == {"/d": source}
    cluster.deploy(bob, mount, flags=["./data=volume"])
    if is_removed:
        cluster.remove_stack()
    cluster.deploy(ann, mount)
    assert cluster.mounts == {"/d": "s_data"}


@pytest.mark.parametrize("doubt", ["", "absent", "role"])
def test_an_old_bind_mount_is_given_up_only_if_no_node_has_it(cluster, ann, bob, doubt):
    cluster.load_old_stack(ann, "./data:/d")
    cluster.is_admin = doubt != "role"
    cluster.m2_unknown = "absent" if doubt == "absent" else ""
    cluster.deploy(bob, "./data:/d")
    assert cluster.mounts == {"/d": str(ann / "data") if doubt else "s_data"}


def test_an_absolute_directory_is_created_only_if_no_node_has_it(cluster, ann):
    for cluster.on_m1 in ({"/srv/old"}, {"/srv/old", "/srv/new"}):
        cluster.deploy(ann, "/srv/old:/o", "/srv/new:/n", "/srv/a.conf:/c", "/srv/r:/r:ro")
        assert [one.target for one in project_mounts.from_spec(cluster.container)] == ["/n"]


def test_another_source_does_not_start_a_service_empty(cluster, ann):
    cluster.deploy(ann, "/srv/pg:/d")
    cluster.on_m1 = {"/srv/pg"}
    with pytest.raises(Invalid, match=r"--path \./data=/srv/pg"):
        cluster.deploy(ann, "./data:/d")
    cluster.deploy(ann, "/srv/other:/d")
    assert not project_mounts.from_spec(cluster.container)


def test_the_label_of_release_0_5_0_is_read(cluster, ann):
    stored = {
        "./a": {"kind": "volume", "source": "v", "subpath": "a", "is_file": True, "parts": 1},
        "./b": {"kind": "bind", "source": "/srv/b", "node": "m2"},
        "./c": {"kind": "copy", "choice": "copy"},
    }
    cluster.spec["Labels"] = {"shoal.paths": json.dumps(stored)}
    write(ann, {"a": "a"})
    cluster.deploy(ann, "./a:/a", "./b:/b", "./c:/c:ro")
    assert json.loads(cluster.spec["Labels"]["shoal.paths"]) == stored


def test_an_edit_in_the_console_keeps_all_paths(cluster, ann):
    write(ann, {"conf": "c", "data/x/seed": "s", "../up/f": "u"})
    volumes = ("./conf:/c", "./data:/d", "./data/x:/x", "../up:/u:ro", "~/h:/h", "./b:/b")
    cluster.deploy(ann, *volumes, flags=["b=/srv/b"])
    first, files, source = cluster.spec, cluster.files, cluster.spec["Source"]
    cluster.edit_in_console(source)
    assert cluster.files == files
    assert cluster.spec["Source"] == source
    assert cluster.spec["Labels"]["shoal.paths"] == first["Labels"]["shoal.paths"]
    assert cluster.mounts["/b"] == "/srv/b"
    with pytest.raises(CliError, match="has no directory"):
        cluster.edit_in_console(source.replace("./conf", "./other"))


@pytest.mark.parametrize("flag", ["data", "data=", "data=yes", "other=bind"])
def test_a_wrong_flag_is_refused(cluster, ann, flag):
    with pytest.raises(Invalid, match=f"--path {flag}: "):
        cluster.deploy(ann, "./data:/d", flags=[flag])


@pytest.mark.parametrize(
    ("mount", "flags", "kind", "read_only"),
    [
        ("./a.conf:/etc/a.conf", (), "copy", True),
        ("./a.conf:/etc/a.conf", ("./a.conf=copy",), "copy", False),
        ("./a.conf:/etc/a.conf", ("./a.conf=volume",), "volume", False),
        ("./a.conf:/data/a.conf", (), "volume", False),
        ("./start.sh:/start.sh", (), "copy", False),
        ("./start.sh:/start.sh:ro", (), "copy", True),
    ],
)
def test_a_write_to_settings_is_kept_or_fails(cluster, ann, mount, flags, kind, read_only):
    write(ann, {"a.conf": "a", "start.sh": "true"})
    cluster.deploy(ann, mount, "./data:/data", flags=flags)
    [file] = (one for one in project_mounts.from_spec(cluster.container) if one.source != "./data")
    assert (file.kind, file.read_only) == (kind, read_only)


@pytest.mark.parametrize(
    ("mount", "read_only"),
    [
        ("./redis.conf:/data/redis.conf", False),
        ("./redis.conf:/etc/sentinel.conf", False),
        ("./redis.conf:/etc/redis.conf", True),
        ("./redis.conf:/data/redis.conf:ro", True),
    ],
)
def test_a_known_server_may_change_the_copy_that_it_has_to(cluster, ann, mount, read_only):
    write(ann, {"redis.conf": "port 6379"})
    for _ in range(2):
        cluster.deploy(ann, mount, image="redis")
        [file] = project_mounts.from_spec(cluster.container)
        assert (file.kind, file.read_only) == ("copy", read_only)


def test_advice_is_only_given_where_it_may_be_needed(cluster, ann):
    write(ann, {"a.conf": "a", "b.conf": "b", "cert.pem": "c"})
    volumes = ("./a.conf:/etc/a", "./b.conf:/d/b", "./cert.pem:/c", "./d:/d", "~/Pictures:/p")
    cluster.deploy(ann, *volumes, scale=2)
    *texts, pictures = (outcome.text for outcome in cluster.outcomes)
    assert texts == [
        "read-only file, sent with the deployment",
        "file, sent with the deployment; read-only without --path ./b.conf=volume",
        "file, sent with the deployment",
        "volume s_d",
    ]
    assert pictures.endswith("add: --path '~/Pictures=/ON/NODES'")
