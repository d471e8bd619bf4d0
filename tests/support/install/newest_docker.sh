#!/usr/bin/env bash
# Installs a new docker command, Compose and buildx from conda-forge into the virtual environment, because
# Debian's are years old. They are not on the PATH; tests find them with tests/support/lab/docker_cli.py.
# docs/compatibility.md names these versions.
set -euo pipefail
source "$(dirname "$0")/common.sh"

target=$venv/newest-docker
[ -d "$target" ] && exit 0
directory=$(mktemp -d)
trap 'rm -rf "$directory" "$target.new"' EXIT
from_conda_forge "$directory/made" docker-cli==29.5.2 docker-compose==5.5.1 docker-buildx==0.34.1
install -D -t "$target.new" "$directory/made/bin/docker"
install -D -t "$target.new/cli-plugins" "$directory"/made/bin/docker-{compose,buildx}
mv "$target.new" "$target"
