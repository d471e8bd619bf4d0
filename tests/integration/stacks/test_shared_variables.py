"""Two checkouts and CI's role type docs/guides/variables.md. Only one of them has a `.env`."""

import re
import textwrap

import pytest

from lab import stand_ins
from tests.support import manual
from tests.support.lab.laptop_shell import LaptopShell

pytestmark = [pytest.mark.root, pytest.mark.timeout(600)]

PAGE = manual.GUIDES["variables"].read_text()
PASSWORD = "s3cret $HOME #1"
DOCKERFILE = """FROM postgres:17
STOPSIGNAL KILL
ENTRYPOINT ["sleep", "1d"]
CMD []
COPY release /
"""
REPORT = (
    "until pg_isready -qh db; do sleep 0.2; done; echo $(cat /release /etc/app.conf) $LOG_LEVEL"
    ' $(PGPASSWORD="$DB_PASSWORD" psql -h db -U postgres -Atc "select text from notes")'
)


def write_checkouts(shell):
    compose = textwrap.dedent(re.search(r"^    services:\n(?:    .+\n)+", PAGE, re.M)[0])
    quick = r"\g<0>    deploy: {update_config: {monitor: 1ms}}\n"
    files = {
        "ann/compose.yaml": re.sub(r"  (db|app):\n", quick, compose),
        "ann/Dockerfile": DOCKERFILE,
        "ann/app.conf": "",
        "ann/.gitignore": ".env",
        "ann/.env": "DB_PASSWORD=s3cret-old\nLOG_LEVEL=info",
        "ann/dump.sql": "create table notes as select 'imported' as text",
        "elsewhere/password.txt": f"{PASSWORD}\n",
    }
    shell.run("mkdir ann elsewhere")
    for name, text in files.items():
        (shell.home / name).write_text(text)
    shell.run(
        "cd ann; git init -q; git config user.name Ann; git config user.email ann@example.com;"
        " git add .; git commit -qm Begin; git clone -q . ../bob; git clone -q . ../ci"
    )


@pytest.mark.release_check
def test_releases_a_password_and_a_rollback_with_one_env_file(cluster):
    shell = LaptopShell(cluster)
    cluster.load(stand_ins.cached(stand_ins.postgres(), stand_ins.cache_directory()))
    write_checkouts(shell)
    role = (
        f"export SHOAL_HOST=tcp://{cluster.machines[1].ip}:2376 DOCKER_TLS_VERIFY=1"
        " DOCKER_CERT_PATH=~/ci-access; until shoal stack ls; do sleep 0.5; done;"
    )
    reports = []
    for who, command, shown in re.findall(r"^    (\w*)\$ (.+)\n((?:    [^$\n]+\n)*)", PAGE, re.M):
        enter = f"cd {who or 'elsewhere'}; {role if who == 'ci' else ''}"
        if "stack deploy" in command:
            enter += f"echo {who} | tee release >app.conf;"
        said = shell.run(enter + manual.on_lab(command))
        assert "s3cret" not in said
        for line in shown.splitlines():
            assert line.strip(" …") in said
        if re.search("stack (deploy|env set|rollback)", command):
            report = shell.run(f"shoal stack exec notes app sh -c '{REPORT}' 2>/dev/null")
            reports.append(report.strip())
    assert reports == [
        "ann ann info",
        "bob bob info imported",
        "ci ci info imported",
        "ci ci debug imported",
        "ci ci info imported",  # rolled back
        "ci ci info imported",  # with the new password
        "ann ann info imported",
    ]
    assert "imported" in (shell.home / "ci/export.sql").read_text()
    assert shell.run("shoal stack exec notes app sh -c 'echo \"$DB_PASSWORD\"'") == f"{PASSWORD}\n"
    old = "shoal stack exec notes app psql postgresql://postgres:s3cret-old@db"
    assert "password authentication failed" in shell.run(old, 2)
    shell.run(f"cd ci; {role}" + manual.on_lab("shoal stack env set notes LOG_LEVEL=warn"))
    shell.run("cd bob; echo last >release;" + manual.on_lab("shoal stack deploy -d notes"))
    history = shell.run("shoal stack history notes; shoal service ls")
    assert "root (Ann)" in history
    assert not re.search(r"s3cret|shoal\.invalid", history)
