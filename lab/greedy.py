"""Creates the image `greedy:1`, whose programs use up memory, disk space and inodes.

Run them only on machines with a `Size`. Like `web`, the image serves HTTP at port 80 by default.

    eat-memory MB [PROCESSES [MB_PER_SECOND]]
        Takes MB in all, at once or at the given rate, and keeps it. With one process, it exits
        with 137 if that is killed. With several, it continues without the killed ones; with
        RESPAWN=1 in the environment, it replaces each after a second, as php-fpm would.
    fill-disk FILE [MB_PER_SECOND]
        Appends to FILE until the disk is full.
    use-inodes DIRECTORY
        Creates empty files in DIRECTORY until the disk has no inodes.

The last two then try again each second, like an app that ignores its errors. With ONCE=1 in the
environment, all three exit when they are done: `eat-memory` with 0, the others with 1.
"""

from pathlib import Path

from lab import images
from lab.images import File

NAME = "greedy:1"

_EAT_MEMORY = r"""#!/bin/sh
total=${1:?usage: eat-memory MB [PROCESSES [MB_PER_SECOND]]} processes=${2:-1} rate=${3:-0}
trap 'exit 0' TERM INT
eat() {
    awk -v megabytes=$((total / processes)) -v rate="$rate" -v processes="$processes" 'BEGIN {
        piece = sprintf("%65000s", "")
        for (i = 0; i < megabytes; i++) {
            for (j = 0; j < 16; j++) kept[i, j] = piece j
            if (rate) system("usleep " int(1000000 * processes / rate))
        }
        while (!ENVIRON["ONCE"]) system("exec sleep 60")
    }'
}
worker() {
    until eat; do
        [ -n "$RESPAWN" ] || return 137
        sleep 1
    done
}
workers=
for _ in $(seq "$processes"); do
    worker &
    workers="$workers $!"
done
code=0
for pid in $workers; do wait "$pid" || code=$?; done
exit $code
"""
# The disk of a lab machine without a size is that of this computer.
_ONLY_SMALL_DISKS = r"""
if [ $(($(stat -f -c '%b * %S' "$directory") >> 30)) -gt 20 ]; then
    echo "$directory is on a disk of more than 20 GB: start the lab with --disk" >&2
    exit 2
fi
trap 'exit 0' TERM INT
"""
_FILL_DISK = rf"""#!/bin/sh
file=${{1:?usage: fill-disk FILE [MB_PER_SECOND]}} rate=${{2:-0}}
directory=$(dirname "$file")
{_ONLY_SMALL_DISKS}
while :; do
    if [ "$rate" != 0 ]; then
        usleep $((1000000 / rate))
        dd if=/dev/zero bs=1M count=1 status=none >>"$file" && continue
    else
        dd if=/dev/zero bs=1M count=64 status=none >>"$file" && continue
    fi
    [ -z "$ONCE" ] || exit 1
    sleep 1
done
"""
_USE_INODES = rf"""#!/bin/sh
directory=${{1:?usage: use-inodes DIRECTORY}}
mkdir -p "$directory"
{_ONLY_SMALL_DISKS}
name=$(hostname)-$$ count=0
while :; do
    count=$((count + 1))
    true >"$directory/$name-$count" && continue
    [ -z "$ONCE" ] || exit 1
    sleep 1
done
"""


def programs() -> dict[str, File]:
    """Return the three programs, for the layer of any image that has busybox."""
    scripts = {"eat-memory": _EAT_MEMORY, "fill-disk": _FILL_DISK, "use-inodes": _USE_INODES}
    return {f"bin/{name}": File(text.encode(), 0o755) for name, text in scripts.items()}


def archive(directory: Path) -> Path:
    """Write the archive of `greedy:1` to `directory`, and return it. Raises LabError."""
    layers = [images.base_layer(), images.layer(images.web_programs(1) | programs())]
    config = {"Cmd": ["/bin/entry"], "ExposedPorts": {"80/tcp": {}}}
    return images.archive(directory / "greedy.tar", NAME, layers, config)
