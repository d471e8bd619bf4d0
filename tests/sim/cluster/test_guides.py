"""Types the guides about variables and databases, except `stack exec` and `access add`."""

import re
import subprocess
import textwrap

from tests.sim.cluster.steps import deploy_role, in_checkout, output_of
from tests.support import manual
from tests.support.cluster.cluster import ROOT, simulated_cluster
from tests.support.cluster.queries import only_process, tasks_of

PASSWORD = "s3cret $HOME #1"
DATA = "/var/lib/postgresql/data"
CLONE = (
    "git init -q; git config user.name Ann; git config user.email ann@example.com;"
    "git add .; git commit -qm Begin; git clone -q . ../bob; git clone -q . ../ci"
)


def compose_files(guide):
    blocks = re.findall(r"^    services:\n(?:    .+\n)+", manual.GUIDES[guide].read_text(), re.M)
    return [textwrap.dedent(block) for block in blocks]


def commands(guide):
    """Yield who types each command, the command, and the output that the guide shows."""
    page = manual.GUIDES[guide].read_text()
    for who, line, shown in re.findall(r"^    (\w*)\$ (.+)\n((?:    [^$\n]+\n)*)", page, re.M):
        if not re.search("stack exec|access add", line):
            yield who, line.removeprefix("shoal "), shown.strip()


def run_in_shell(cluster, script):
    subprocess.run(["sh", "-ec", script], cwd=cluster.project, check=True)


async def test_releases_a_password_and_a_rollback_with_one_env_file():
    async def type_as(who, line):
        line, _, input_file = line.partition(" < ")
        caller = deploy_role("notes") if who == "ci" else ROOT
        with in_checkout(cluster, who or "elsewhere"):
            if "stack deploy" in line:
                cluster.write({"release": who, "app.conf": who})
            stdin = f"{PASSWORD}\n" if input_file else ""
            return await output_of(cluster, line, caller=caller, stdin=stdin)

    def report():
        app = only_process(cluster, "notes_app")
        password = only_process(cluster, "notes_db").env["POSTGRES_PASSWORD"]
        assert app.env["DB_PASSWORD"] == password
        assert app.read("/etc/app.conf") == app.read("/release")
        return app.read("/release"), app.env["LOG_LEVEL"], password

    files = {
        "compose.yaml": compose_files("variables")[0],
        "Dockerfile": "FROM app:1\nCOPY release /",
        "app.conf": "",
        ".gitignore": ".env",
        ".env": "DB_PASSWORD=s3cret-old\nLOG_LEVEL=info",
    }
    async with simulated_cluster() as cluster:
        with in_checkout(cluster, "ann"):
            cluster.write(files)
            run_in_shell(cluster, CLONE)
        reports = []
        for who, line, shown in commands("variables"):
            output = await type_as(who, line)
            assert "s3cret" not in output
            for text in shown.splitlines():
                assert text.strip(" …") in output
            if re.search("stack (deploy|env set|rollback)", line):
                reports.append(report())
        assert reports == [
            ("ann", "info", "s3cret-old"),
            ("bob", "info", "s3cret-old"),
            ("ci", "info", "s3cret-old"),
            ("ci", "debug", "s3cret-old"),
            ("ci", "info", "s3cret-old"),
            ("ci", "info", PASSWORD),
            ("ann", "info", PASSWORD),
        ]
        await type_as("ci", "stack env set notes LOG_LEVEL=warn")
        await type_as("bob", "stack deploy notes")
        assert report() == ("bob", "warn", PASSWORD)
        history = await output_of(cluster, "stack history notes")
        assert "root (Ann)" in history
        listing = await output_of(cluster, "service ls")
        assert not re.search(r"s3cret|shoal\.invalid", history + listing)


async def test_a_new_tag_is_refused_and_the_steps_bring_the_rows_to_the_new_version():
    async with simulated_cluster(workers=1) as cluster:
        for version in (16, 17):
            cluster.registry.push(f"postgres:{version}", Env=[f"PGDATA={DATA}"])
        compose, upgrade = compose_files("stateful-services")
        cluster.write({"compose.yaml": compose, "upgrade.yaml": upgrade})
        for _, line, shown in commands("stateful-services"):
            if line.startswith("sed "):
                run_in_shell(cluster, line)
                continue
            assert shown in await output_of(cluster, line, code=int(shown.startswith("Error:")))
            if line == "service scale shop_app=0":  # the guide copies the rows next
                assert len(tasks_of(cluster, "shop_db")) == 1
                only_process(cluster, "shop_new").write(f"{DATA}/orders", "42")
        database = only_process(cluster, "shop_db")
        assert (database.image, database.read(f"{DATA}/orders")) == ("postgres:17", "42")
        assert [mount.name for mount in database.record.mounts] == ["shop_data17"]
        assert f"PGDATA={DATA}" in tasks_of(cluster, "shop_db")[-1].status.image_env
