#!/usr/bin/env bash
# Installs OpenSSH from conda-forge into the virtual environment, because the sshd of Debian 12 has no
# penalties for connections that never log in. Without it, the labs use the sshd of this computer.
set -euo pipefail

target=$(cd "$(dirname "$0")/../../.." && pwd)/.venv/newest-sshd
[ -x "$target/bin/sshd" ] && exit 0
command -v micromamba >/dev/null 2>&1 || exit 0
echo "Installing the newest sshd …"
# sshd knows the paths of its helper programs, so the directory cannot be moved afterwards.
if ! said=$(timeout 300 micromamba create -y -q -p "$target" --override-channels -c conda-forge openssh 2>&1); then
    rm -rf "$target"
    echo "Cannot install it: $(tail -n 1 <<<"$said")"
fi
