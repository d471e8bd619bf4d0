#!/usr/bin/env bash
# Installs the S3 server MinIO from conda-forge into the virtual environment, because Debian has no package.
set -euo pipefail
source "$(dirname "$0")/common.sh"

command -v minio >/dev/null 2>&1 || [ -x "$venv/bin/minio" ] && exit 0
install_program minio-server==2025.01.20.14.49.07 "$venv/bin/minio"
