"""Stand-ins for the images of tests/data/forge, with real programs.

They have the users of the public images, and change the owners of no more files than those do.
"""

from pathlib import Path

from lab import images, stand_ins
from lab.images import File
from tests.support.lab.projects import GITEA

# The public image starts as root, and leaves /data itself as it is. Gitea adds its keys to app.ini.
_GITEA_ENTRYPOINT = r"""#!/bin/sh -e
mkdir -p /data/gitea/conf /data/git
ini=/data/gitea/conf/app.ini
if [ ! -f $ini ]; then
    cp /etc/templates/app.ini $ini
    env | sed -n 's/^GITEA__\([a-z0-9]*\)__/[\1]\n/p' >>$ini
fi
for directory in /data/gitea /data/git; do
    [ "$(stat -c %U $directory)" = git ] || chown -R git:git $directory
done
HOME=/data/git exec /usr/bin/setpriv --reuid git --regid git --clear-groups gitea web
"""
_GITEA_SETTINGS = """WORK_PATH = /data/gitea
[repository]
ROOT = /data/git/repositories
[server]
APP_DATA_PATH = /data/gitea
DISABLE_SSH = true
[cron.update_checker]
ENABLED = false
"""


def archives() -> list[Path]:
    recipes = stand_ins.nginx(), stand_ins.postgres(), _gitea(), _prometheus()
    return [stand_ins.cached(recipe, stand_ins.cache_directory()) for recipe in recipes]


def _gitea() -> stand_ins.Recipe:
    return stand_ins.Recipe(
        name="gitea/gitea:1.25",
        programs=[GITEA, *(Path("/usr/bin", name) for name in ("git", "setpriv", "bash", "env"))],
        written={
            "usr/bin/entrypoint": File(_GITEA_ENTRYPOINT.encode(), 0o755),
            "usr/local/bin/gitea": File(link=str(GITEA)),
            "usr/bin/git-receive-pack": File(link="git"),
            "usr/bin/git-upload-pack": File(link="git"),
            "etc/templates/app.ini": File(_GITEA_SETTINGS.encode()),
            **stand_ins.user_files("git", 1000),
        },
        directories=("data",),
        config={
            "Entrypoint": ["/usr/bin/entrypoint"],
            "Env": [images.PATH, "USER=git", "GITEA_CUSTOM=/data/gitea"],
            "ExposedPorts": {"22/tcp": {}, "3000/tcp": {}},
            "Volumes": {"/data": {}},
        },
    )


def _prometheus() -> stand_ins.Recipe:
    return stand_ins.Recipe(
        name="prom/prometheus:latest",
        programs=[Path("/usr/bin/prometheus")],
        written={"etc/prometheus/prometheus.yml": File(b"scrape_configs: []\n")},
        directories=("prometheus",),
        config={
            "User": "nobody",
            "Entrypoint": ["/usr/bin/prometheus"],
            "Cmd": [
                "--config.file=/etc/prometheus/prometheus.yml",
                "--storage.tsdb.path=/prometheus",
            ],
            "WorkingDir": "/prometheus",
            "ExposedPorts": {"9090/tcp": {}},
            "Volumes": {"/prometheus": {}},
        },
    )
