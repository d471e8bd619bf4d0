#!/usr/bin/env bash
# Installs the Debian packages that the tests and the demo use, if they are missing.
#   python3, python3-venv      run Shoal; pip needs ca-certificates
#   iproute2, busybox-static   the lab's machines and images
#   nftables, conntrack        show the kernel's firewall rules and connections
#   ethtool                    turns checksum offload off in front of a lab's NAT router
#   iptables, firewalld        the firewalls of other programs; firewalld needs dbus-daemon
#   procps                     sysctl; and ps, for `docker top` with options
#   docker.io, docker-cli      the docker command, as a client
#   docker-registry            an image registry
#   git                        repositories, to build images from them
#   haproxy                    serves routes; also a proxy that finds the tasks of a service by DNS
#   nginx, postgresql, redis   the programs in the lab's images for examples/shop
#   curl                       a visitor of sites
#   rootlesskit, slirp4netns   the namespaces and network of `shoal dev`; they need uidmap
#   socat                      a tunnel for sidecars
#   restic, openssh-server     make backups, and keep them by SFTP
#   mariadb-*-core, sqlite3    more databases to back up
#   pebble                     a certificate authority for tests, with a DNS server
#   prometheus                 reads and checks the metrics
#   chromium*                  opens the web console
#   systemd                    runs the package's unit; also systemd-networkd
#   e2fsprogs                  makes a small disk that tests can fill
#   binutils                   an assembler, to check machine code in Shoal
#   groff-base                 formats the man pages
#   libfaketime                gives one daemon a wrong clock
#   musl-tools                 the C library of Alpine, to test its resolver
#   gcc, lib*-dev              build a program with SQLite and LevelDB, to keep its files in an image's VOLUME
#   containerd, podman         engines that run containers with shoal-runtime
#   crun, runc, tini           other OCI runtimes, and an init program for containers
# With the argument "base", only Python and what a lab needs. With "test", only what `make test` uses. With "vm", also
# the packages for virtual machines (`lab.vm`); with "vm arm64", also those that emulate a 64-bit Arm processor.
# With "databases", also RabbitMQ, which only `make database-test` needs. With "php", also PHP-FPM and Caddy, for
# `make release-finder` and `make release-check`.
set -euo pipefail

missing=()
programs=() # at the positions of their packages in `missing`
need() { # PROGRAM PACKAGE
    command -v "$1" >/dev/null 2>&1 || PATH=$PATH:/usr/sbin:/sbin command -v "$1" >/dev/null 2>&1 || {
        programs[${#missing[@]}]=$1
        missing+=("$2")
    }
}
if command -v apt-get >/dev/null 2>&1; then
    /usr/bin/python3 -c 'import venv, ensurepip' 2>/dev/null || missing+=(python3 python3-venv)
    [ -e /etc/ssl/certs/ca-certificates.crt ] || missing+=(ca-certificates)
fi
need ip iproute2
need busybox busybox-static
need nft nftables
need ps procps
if [ "${1:-}" != base ]; then
    need git git
    need haproxy haproxy
    need openssl openssl
    need ssh openssh-client
fi
if [ "${1:-}" != base ] && [ "${1:-}" != test ]; then
    need conntrack conntrack
    need ethtool ethtool
    need iptables-nft iptables
    need firewalld firewalld
    need docker-registry docker-registry
    need nginx nginx-light
    need redis-server redis-server
    compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null || missing+=(postgresql)
    need curl curl
    need socat socat
    need rootlesskit rootlesskit
    need slirp4netns slirp4netns
    need newuidmap uidmap
    need as binutils
    need groff groff-base
    need musl-gcc musl-tools
    need ctr containerd
    need podman podman
    need crun crun
    need runc runc
    need tini tini
    need pebble pebble
    need prometheus prometheus
    need chromium chromium
    need chromium-headless-shell chromium-headless-shell
    need sshd openssh-server
    need restic restic
    need mariadbd mariadb-server-core
    need mariadb mariadb-client-core
    need sqlite3 sqlite3
    need cc gcc
    [ -e /usr/include/sqlite3.h ] || missing+=(libsqlite3-dev)
    [ -e /usr/include/leveldb/c.h ] || missing+=(libleveldb-dev)
    need sudo sudo
    [ -x /usr/bin/docker ] || missing+=(docker.io) # Debian's old one, even if the PATH has another
    need dockerd docker.io
    need dbus-daemon dbus-daemon
    need systemctl systemd
    need mkfs.ext4 e2fsprogs
    compgen -G '/usr/lib/*/faketime/libfaketimeMT.so.1' >/dev/null || missing+=(libfaketime)
fi
if [ "${1:-}" = databases ]; then
    need rabbitmq-server rabbitmq-server
fi
if [ "${1:-}" = php ]; then
    compgen -G '/usr/sbin/php-fpm*' >/dev/null || missing+=(php-fpm)
    need caddy caddy
fi
if [ "${1:-}" = vm ]; then
    need qemu-system-x86_64 qemu-system-x86
    need qemu-img qemu-utils
    need mmdebstrap mmdebstrap
    need dpkg-scanpackages dpkg-dev
    if [ "${2:-}" = arm64 ]; then
        need qemu-system-aarch64 qemu-system-arm
        need qemu-aarch64-static qemu-user-static
        need arch-test arch-test
    fi
fi

[ ${#missing[@]} -eq 0 ] && exit 0
if [ "$(id -u)" -ne 0 ] || ! command -v apt-get >/dev/null 2>&1; then
    names=()
    for at in "${!missing[@]}"; do names+=("${programs[at]:-${missing[at]}}"); done
    echo "These programs are missing: ${names[*]}" >&2
    echo "Install them with your package manager. On Debian or Ubuntu: sudo apt-get install ${missing[*]}" >&2
    exit 1
fi
echo "Installing ${missing[*]} …"
export DEBIAN_FRONTEND=noninteractive
apt-get update -qq
# Since Debian 13, the docker command has its own package.
if [ -n "$(apt-cache show docker-cli 2>/dev/null)" ]; then # a package that is only named has no text
    [[ " ${missing[*]} " != *" docker.io "* ]] || missing+=(docker-cli)
fi
# Keep Debian from starting these programs as services.
if printf '%s\n' "${missing[@]}" | grep -qxE 'caddy|docker.io|docker-registry|firewalld|haproxy|nginx-light|openssh-server|pebble|php-fpm|postgresql|prometheus|rabbitmq-server|redis-server' && [ ! -e /usr/sbin/policy-rc.d ]; then
    printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
    chmod +x /usr/sbin/policy-rc.d
    trap 'rm -f /usr/sbin/policy-rc.d' EXIT
fi
apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
