#!/bin/sh
# The server of each image, and the commands that look into its container.
format() { read -r line <"$1"; line=${line#REDIS00}; echo "${line%"${line#??}"}"; }
case $1 in
list)
    [ -e /dev/shm/ready ] || exit 1
    for path in $(find /build /conf.d /data /own); do
        text=
        if [ -d "$path" ]; then text=directory; else while read -r line; do text=$line; done <"$path"; fi
        echo "$path=$text"
    done
    ;;
write) echo "$3" | cat /header - >"$2" ;;
write-at-stop) echo "/bin/program write $2 '$3'" >/dev/shm/at-stop ;;
delete) rm -f "$2" ;;
*)
    [ -e /broken ] && exit 1
    if [ "$CHECKS_FILES" ] && [ -e /data/dump.rdb ] && [ "$(format /data/dump.rdb)" -gt "$(format /header)" ]; then
        echo "Can't handle RDB format version $(format /data/dump.rdb)"
        exit 1
    fi
    trap '[ -e /dev/shm/at-stop ] && . /dev/shm/at-stop; exit 0' TERM
    [ -e /source.php ] && [ ! -e /data/copied.php ] && cp -p /source.php /data/copied.php
    [ "$1" = app ] && sleep 3 # so that visitors notice an update that stops first
    httpd -p 8000 -h /www
    : >/dev/shm/ready
    sleep 99999 &
    wait
    ;;
esac
