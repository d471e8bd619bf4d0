"""Lab machines with a real sshd and sudo, and a laptop that has only `shoal` and `ssh`.

Lab machines share this computer's files. So each gets an /etc and a /run of its own, and stand-ins
for apt-get and systemctl, which start the daemon of the checkout. `make vms` uses the real ones.
sshd is that of newest_sshd.sh if it is installed. stock_images.py makes the machines stricter.
"""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from common.version import VERSION
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from tests.support.fakes.mac import as_mac
from tests.support.lab.hidden_files import laptop_directory
from tests.support.paths import ROOT

PASSWORD = "open sesame"  # of the user `careful`; the user `free` needs none for sudo
_HASH = (
    "$6$lab$I.0i8Ksc.lN9iVs/m3SmK/rBaLctOcxVSFdJpteYBvbhDjbBu2bI8xm1BMSPnLWqqnOzOivwtNbs5ux7crNka0"
)
_NEWEST_SSHD = ROOT / ".venv/newest-sshd/bin/sshd"
_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
_USERS = {"root": 0, "sshd": 100, "nobody": 65534, "free": 1001, "careful": 1002}

# While the file `hold` exists, an installation waits. `shoal.deb` is what has been installed.
_APT_GET = """echo "$1" >>{home}/apt.log
[ "$1" = install ] || exit 0
while [ -e {home}/hold ]; do sleep 0.05; done
echo Unpacking
for last; do :; done
cp "$last" {home}/shoal.deb && ln -sf installed {home}/bin/shoal
"""
_SYSTEMCTL = """[ "$1" = start ] || {{ echo Version=252; exit; }}
cd {project}
if mkdir {home}/started; then
    setsid --fork sh -c 'echo $$ >{home}/daemon.pid; exec "$@"' sh {daemon} >>{home}/daemon.log 2>&1
fi
until [ -S {socket} ]; do sleep 0.05; done
"""
# For a machine that has Shoal. The link `release` leads to the installed code, in a directory that
# is named after it. While the file `broken` exists, no daemon starts. While `slow` exists, its
# start waits.
_APT_UPGRADE = """[ "$1" = install ] || exit 0
for last; do :; done
new=$(dpkg-deb --field "$last" Version)
echo "{name} $new" >>{releases}/apt.log
exec 9>{home}/apt.lock; flock 9
while [ -e {home}/hold ]; do sleep 0.05; done
[ "$(readlink {home}/release)" != {releases}/$new ] || exit 0
ln -sfn {releases}/$new {home}/release
systemctl restart shoald 9>&- || true
"""
_SYSTEMCTL_UPGRADE = """case $1 in start|restart) ;; *) echo Version=252; exit;; esac
runs() {{ grep -qs node.main /proc/$(cat {home}/daemon.pid)/cmdline; }}
if runs; then
    [ $1 = restart ] || exit 0
    kill $(cat {home}/daemon.pid)
    while runs; do sleep 0.05; done
fi
[ ! -e {home}/broken ] || {{ echo "Job for shoald.service failed"; exit 1; }}
while [ -e {home}/slow ]; do sleep 0.05; done
cd -P {home}/release
setsid --fork sh -c 'echo $$ >{home}/daemon.pid; exec "$@"' sh {daemon} >>{home}/daemon.log 2>&1
until shoal version >/dev/null 2>&1; do sleep 0.2; done
"""
_UFW = 'echo "### tuple ### allow $9 $7 0.0.0.0/0 any $3 in" >>/etc/ufw/user.rules'


def _write(directory: Path, files: dict[str, str], mode: int = 0o644) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
        (directory / name).chmod(mode)


def _new_key(path: Path) -> None:
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path], check=True)


class Laptop:
    """Runs `shoal` outside all machines, as on a Mac, with an ssh configuration of its own."""

    def __init__(self, cluster: Cluster) -> None:
        self.home = laptop_directory(cluster)
        self._switch = cluster.switch
        settings = (
            f"IdentityFile {self.home}/key\nIdentitiesOnly yes\nIdentityAgent none\n"
            f"UserKnownHostsFile {self.home}/known\nStrictHostKeyChecking accept-new\n"
            "KexAlgorithms curve25519-sha256\nLogLevel ERROR\n"
        )
        _write(self.home, {"config": settings, "tmp/.keep": ""})
        ssh = f'#!/bin/sh\necho "$*" >>{self.home}/ssh.log\n'
        ssh += f'exec {shutil.which("ssh")} -F {self.home}/config "$@"\n'
        _write(self.home, {"bin/ssh": ssh}, 0o755)
        _new_key(self.home / "key")

    def start(
        self, *words: str, change: str = "", directory: Path | None = None
    ) -> subprocess.Popen[str]:
        """Start `shoal` in a process group of its own. The Python code `change` runs before it."""
        program = f"{as_mac()}\n{change}\nfrom cli.main import main; main()"
        command = ["env", "--default-signal=INT", sys.executable, "-u", "-c", program, *words]
        environment = {
            "PATH": f"{self.home}/bin:{os.environ['PATH']}",
            "HOME": str(self.home),
            "TMPDIR": f"{self.home}/tmp",
            "SHOAL_HOST": f"unix://{self.home}/no-daemon.sock",
            "PYTHONPATH": str(ROOT),
        }
        return subprocess.Popen(
            self._switch.enter(command, directory or self.home),
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def shoal(
        self,
        *words: str,
        typed: str = "",
        code: int = 0,
        change: str = "",
        directory: Path | None = None,
    ) -> str:
        """Run `shoal` with the input `typed`, check its exit code, and return all its output."""
        process = self.start(*words, change=change, directory=directory)
        said = process.communicate(typed)[0]
        assert process.returncode == code, said
        return said


def rent(machine: Machine, laptop: Laptop) -> None:
    """Start a machine without Shoal, on which the laptop's key is accepted."""
    machine.boot()
    home = machine.directory
    etc = {
        "passwd": "".join(f"{name}:x:{id}:{id}::/:/bin/sh\n" for name, id in _USERS.items()),
        "group": "".join(f"{name}:x:{id}:\n" for name, id in _USERS.items()),
        "gshadow": "".join(f"{name}:*::\n" for name in _USERS),
        "shadow": "".join(f"{name}:{_HASH}:20000:0:99999:7:::\n" for name in _USERS),
        "hosts": f"127.0.0.1 localhost {machine.name}\n",
        "ufw/ufw.conf": "ENABLED=no\n",
    }
    _write(home / "etc", etc)
    sudoers = (
        f'Defaults !lecture, !syslog, !pam_session, !admin_flag, secure_path="{home}/bin:{_PATH}"\n'
        "free ALL=(ALL) NOPASSWD: ALL\ncareful ALL=(ALL) ALL\n"
        f"careful ALL=(ALL) NOPASSWD: {home}/bin/shoal\n"  # which must not get the password
    )
    _write(home / "etc", {"sudoers": sudoers}, 0o440)
    daemon = shlex.join(machine.daemon_command())
    shoal = f'cd {ROOT} && SHOAL_HOST={machine.host} exec {sys.executable} -m cli.start "$@"'
    programs = {
        "apt-get": _APT_GET.format(home=home),
        "systemctl": _SYSTEMCTL.format(
            home=home, project=ROOT, daemon=daemon, socket=machine.api.path
        ),
        "dpkg-query": f"[ -e {home}/bin/shoal ] && printf 'shoal\\t{VERSION}\\n'",
        "installed": shoal,
        "ufw": _UFW,
    }
    _write(home / "bin", {name: f"#!/bin/sh\n{text}\n" for name, text in programs.items()}, 0o755)
    _new_key(home / "host_key")
    shutil.copy(laptop.home / "key.pub", home)
    settings = (
        f"HostKey {home}/host_key\nAuthorizedKeysFile /run/%u.pub /run/key.pub\nStrictModes no\n"
        f"PidFile {home}/sshd.pid\nPasswordAuthentication no\nSetEnv PATH={home}/bin:{_PATH}\n"
        "KexAlgorithms curve25519-sha256\nMatch User careful\nMaxSessions 1\n"
    )
    _write(home, {"sshd_config": settings, "work/.keep": ""})
    sshd = _NEWEST_SSHD if _NEWEST_SSHD.exists() else "/usr/sbin/sshd"
    # The second mount keeps the real apt-get out of reach, whatever becomes of PATH.
    script = f"""
        mount -t overlay -o lowerdir=/etc,upperdir={home}/etc,workdir={home}/work overlay /etc
        mount --bind {home}/bin/apt-get /usr/bin/apt-get
        mount -t tmpfs -o mode=755 tmpfs /run
        [ ! -d /var/lib/shoal ] || mount -t tmpfs tmpfs /var/lib/shoal
        mount -t tmpfs -o mode=755 tmpfs /var/opt
        mkdir -p /run/sshd /var/empty
        install -m 644 {home}/key.pub /run/key.pub
        {sshd} -f {home}/sshd_config -E {home}/sshd.log </dev/null >/dev/null 2>&1
    """
    machine.exec("sh", "-ec", script)
    wait_until((home / "sshd.pid").exists, f"sshd listens on {machine.name}", 60)


def preinstall(machine: Machine, releases: Path, release: str) -> None:
    """Let a rented machine run `release`, and upgrade with apt to others in `releases`."""
    home = machine.directory
    (home / "release").symlink_to(releases / release)
    daemon = shlex.join(machine.daemon_command())
    shoal = f'SHOAL_HOST={machine.host} exec {sys.executable} -m cli.main "$@"'
    programs = {
        "apt-get": _APT_UPGRADE.format(home=home, releases=releases, name=machine.name),
        "systemctl": _SYSTEMCTL_UPGRADE.format(home=home, daemon=daemon),
        "dpkg-query": f"printf 'shoal\\t%s\\n' $(basename $(readlink {home}/release))",
        "shoal": f"cd -P {home}/release && {shoal}",
        "python": f'PYTHONPATH=$(readlink {home}/release) exec {sys.executable} "$@"',
    }
    _write(home / "bin", {name: f"#!/bin/sh\n{text}\n" for name, text in programs.items()}, 0o755)
    machine.start_daemon(code=releases / release)


def put_behind_nat(cluster: Cluster, machine: Machine) -> None:
    """Give `machine` a private address. The switch translates it from and to the former one.

    As at some providers, the machine does not reach its own public address.
    """
    port, net = machine.name, f"10.99.{machine.name[1:]}"
    rules = f"""table ip nat_{port} {{
        chain in {{ type nat hook prerouting priority -100
            iifname != {port} ip daddr {machine.ip} dnat to {net}.2; }}
        chain laptop {{ type nat hook output priority -100
            ip daddr {machine.ip} dnat to {net}.2; }}
        chain out {{ type nat hook postrouting priority 100
            ip saddr {net}.2 snat to {machine.ip}; }}
        chain private {{ type filter hook prerouting priority -300; ip daddr {net}.2 drop; }}
    }}"""
    router = f"""
        ip link set {port} nomaster; ip address add {net}.1/24 dev {port}
        ip address add {machine.ip}/32 dev lab; echo 1 >/proc/sys/net/ipv4/ip_forward
        nft -f -
    """
    cluster.switch.run(["sh", "-ec", router], stdin=rules.encode())
    own = f"ip address add {net}.2/24 dev eth0; ip route add default via {net}.1"
    machine.exec("sh", "-ec", f"ip -4 address flush dev eth0; {own}")
    # A real router gets finished checksums. A veth pair passes them on unfinished, and the kernel's
    # NAT then corrupts the outer checksum of a VXLAN packet.
    for sender in cluster.machines:
        sender.exec("ethtool", "--offload", "eth0", "tx", "off")


def small_package(
    path: Path, name: str = "shoal", program: str = "", release: str = VERSION
) -> None:
    """Write a Debian package of `release`. Its only file is `program` of this computer."""
    arch = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
    control = f"Package: {name}\nVersion: {release}\nArchitecture: {arch}\n"
    root = path.with_suffix(".root")
    _write(root, {"DEBIAN/control": f"{control}Maintainer: none\nDescription: a test\n"})
    (root / "DEBIAN").chmod(0o755)
    if program:
        copy = root / program.lstrip("/")
        copy.parent.mkdir(parents=True)
        shutil.copy(program, copy)
    subprocess.run(["dpkg-deb", "-Znone", "--build", root, path], check=True, capture_output=True)
