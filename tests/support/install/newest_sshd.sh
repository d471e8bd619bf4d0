#!/usr/bin/env bash
# Installs OpenSSH from conda-forge into the virtual environment, because the sshd of Debian 12 has no
# penalties for connections that never log in. Without it, the labs use the sshd of this computer.
set -euo pipefail
source "$(dirname "$0")/common.sh"

# sshd knows the paths of its helper programs, so the directory cannot be moved afterwards.
[ -x "$venv/newest-sshd/bin/sshd" ] || from_conda_forge "$venv/newest-sshd" openssh==10.5p1
