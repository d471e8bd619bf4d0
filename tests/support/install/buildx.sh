#!/usr/bin/env bash
# Installs docker-buildx, with which newer docker commands build images. Without it, the tests of these
# builds are skipped. Debian 12 has no such package, but the one of Debian 13 works there, too.
set -euo pipefail
source "$(dirname "$0")/common.sh"

[ -e /usr/libexec/docker/cli-plugins/docker-buildx ] && exit 0
if [ "$(id -u)" -ne 0 ] || ! command -v apt-get >/dev/null 2>&1; then
    give_up docker-buildx "only root on Debian can install it"
fi
export DEBIAN_FRONTEND=noninteractive
echo "Installing docker-buildx …"
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
newer=(apt-get -qq -o Dir::Etc::SourceList="$directory/list" -o Dir::Etc::SourceParts=/dev/null
    -o Dir::State::Lists="$directory/lists" -o APT::Sandbox::User=root)

from_newer() {
    mkdir "$directory/lists"
    echo "deb $(apt-get indextargets --format '$(REPO_URI)' | head -n 1) trixie main" >"$directory/list"
    cd "$directory"
    "${newer[@]}" update && "${newer[@]}" download docker-buildx && apt-get install -y -qq ./docker-buildx_*.deb
}
apt-get install -y -qq --no-install-recommends docker-buildx >"$directory/log" 2>&1 ||
    from_newer >"$directory/log" 2>&1 ||
    give_up docker-buildx "$(tail -n 1 "$directory/log")"
