#!/bin/bash
# Installs the package of `make package` on a machine with Debian 12 or 13. Run it as root:
#   provision.sh [SOURCE]   (default: the directory above this one)
# It can be repeated, for example to install a newer package.
set -euo pipefail

source_dir=$(realpath "${1:-"$(dirname "${BASH_SOURCE[0]}")/.."}")

fail() {
    echo "provision.sh: $*" >&2
    exit 1
}

[ "$(id -u)" -eq 0 ] || fail "must run as root: use sudo"
command -v apt-get >/dev/null || fail "this is not a Debian machine: apt-get is missing"
package=$(find "$source_dir/dist" -name "shoal_*_$(dpkg --print-architecture).deb" | sort -V | tail -n 1)
[ -f "$package" ] || fail "there is no package in $source_dir/dist: run \`make package\` first"

# Remove the programs of an earlier installation by pip, because they would be used instead of the package's.
# Keep /opt/shoal, because running containers may still need it.
if [ -e /opt/shoal/bin/shoald ]; then
    rm -f /etc/systemd/system/shoald.service /usr/local/bin/shoal /usr/local/bin/shoald
fi

export DEBIAN_FRONTEND=noninteractive
apt-get update -q
apt-get install -q -y --no-install-recommends --reinstall --allow-downgrades \
    -o Dpkg::Options::=--force-confold "$package"
apt-get install -q -y --no-install-recommends ca-certificates iptables busybox-static curl
if id -u vagrant >/dev/null 2>&1; then
    usermod --append --groups shoal vagrant
fi

if [ -d /run/systemd/system ]; then
    curl --silent --fail --retry 30 --retry-delay 1 --retry-all-errors \
        --unix-socket /run/shoal/shoal.sock http://localhost/_ping >/dev/null ||
        fail "shoald does not answer; look at: journalctl -u shoald"
    echo "shoald runs; try: shoal info"
else
    echo "systemd does not run here; start the daemon with: shoald --config /etc/shoal/shoald.toml"
fi
