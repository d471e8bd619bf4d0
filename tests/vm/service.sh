#!/usr/bin/env bash
# Tests Shoal's package on a machine with systemd: the service is killed, restarted and upgraded, the machine is
# rebooted, and the package is removed and purged. `make vm-service` runs this script, again after the reboot.
set -euo pipefail

cd "$(dirname "${BASH_SOURCE[0]}")/../.."
before=/var/lib/before-the-reboot # contains the boot id from before the reboot

expect() { # WHAT FOUND WANTED
    if [ "$2" != "$3" ]; then
        echo "FAILED: $1: $2 instead of $3"
        journalctl --no-pager --lines 50 --unit shoald
        exit 1
    fi
    echo "ok: $1"
}

until_true() { # WHAT COMMAND…
    local what=$1
    shift
    for _ in {1..300}; do
        if "$@" >/dev/null 2>&1; then
            echo "ok: $what"
            return
        fi
        sleep 1
    done
    expect "$what" "not after 300 s" "true"
}

state() { shoal inspect --type container --format "{{.State.$2}}" "$1"; }
answers() { curl --silent --fail --max-time 10 http://127.0.0.1:8080/ >/dev/null; }
runs() { [ "$(state own Running)" = true ]; }
same() { [ "$(state own Pid)" = "$pid" ]; }

first_boot() {
    vagrant/provision.sh
    /usr/lib/shoal/bin/python -m lab images /tmp/images >/dev/null
    for archive in /tmp/images/*.tar; do shoal image load --input "$archive" >/dev/null; done
    shoal swarm init --advertise-addr "$(hostname -I | cut -d ' ' -f 1)" >/dev/null
    shoal network create --driver overlay app >/dev/null
    shoal service create --quiet --name web --replicas 2 --network app --publish 8080:80 web:1
    until_true "a service answers" answers
    # Process 1 of a container gets only the signals that it handles.
    shoal run --detach --name own --restart always --stop-signal USR1 --volume told:/told busybox \
        sh -c 'trap "echo stopped >>/told/signals; exit" USR1; while :; do sleep 1; done'
    pid=$(state own Pid)
    expect "the container has the usual limit of open files" "$(grep 'open files' "/proc/$pid/limits" | awk '{print $4}')" 1024
    expect "the kernel may kill the container if memory is short" "$(cat "/proc/$pid/oom_score_adj")" 0

    systemctl restart shoald
    expect "the container continues while the daemon restarts" "$(state own Pid)" "$pid"
    systemctl stop shoald
    expect "the container continues without the daemon" "$(cat "/proc/$pid/comm")" sh
    systemctl daemon-reload
    systemctl start shoald
    expect "the container continues after the start of the daemon" "$(state own Pid)" "$pid"
    daemon=$(systemctl show --value --property MainPID shoald)
    vagrant/provision.sh
    expect "the container continues while the package is upgraded" "$(state own Pid)" "$pid"
    expect "the upgrade restarts the daemon" "$(systemctl show --value --property MainPID shoald | grep -cx "$daemon")" 0
    systemctl kill --signal KILL shoald
    until_true "the container continues after all processes of the service were killed" same
    until_true "the service answers" answers

    cat /proc/sys/kernel/random/boot_id >$before
    systemctl reboot
    sleep infinity
}

second_boot() {
    expect "the machine was rebooted" "$(grep -c "$(cat /proc/sys/kernel/random/boot_id)" $before)" 0
    until_true "the daemon answers" shoal info
    until_true "the service answers" answers
    until_true "the container is started again" runs
    expect "the container got its stop signal once before the reboot" "$(shoal exec own cat /told/signals)" stopped
    remove
}

remove() {
    mkdir /srv/data
    echo rows >/srv/data/table
    shoal volume create --opt type=none --opt o=bind --opt device=/srv/data data >/dev/null
    shoal run --detach --volume data:/data busybox sleep 1000 >/dev/null
    apt-get remove -q -y shoal
    expect "no container is left" "$(pgrep -c -f 'sleep 1000|shoal-keeper')" 0
    expect "no network interface is left" "$(ip -o link | grep -c shoal)" 0
    expect "no firewall rule is left" "$(nft list tables)" ""
    expect "no routing rule is left" "$(ip rule | grep -c 20000)" 0
    expect "no mount is left" "$(grep -cE ' /(run|var/lib)/shoal' /proc/self/mountinfo)" 0
    expect "no cgroup is left" "$(find /sys/fs/cgroup -name '*shoal*')" ""
    expect "no program is left" "$(find /usr/lib/shoal /usr/bin/shoald 2>/dev/null)" ""
    expect "the volume is still there" "$(head -n 1 /var/lib/shoal/volumes/told/_data/signals)" stopped
    vagrant/provision.sh
    until_true "the service answers after a new installation" answers
    apt-get purge -q -y shoal
    expect "a purge deletes all data of Shoal" "$(ls -d /var/lib/shoal /etc/shoal /run/shoal* 2>/dev/null)" ""
    expect "a purge keeps a directory that a volume mounts" "$(cat /srv/data/table)" rows
}

if [ -e $before ]; then second_boot; else first_boot; fi
