"""Real servers for the repository of backups: MinIO for S3, and OpenSSH for SFTP.

With a `Switch`, a server listens there, so all machines of that lab reach it, and it outlives them.
Without one, it listens on loopback.

    with s3_server(tmp_path / "s3", cluster.switch) as server:
        shoal("backup", "enable", *server.arguments, "--kit", kit, env=server.variables)
"""

import contextlib
import os
import secrets
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from common.model.backups import Repository
from lab.api import wait_until
from lab.switch import Switch
from tests.support.certificates import Authority
from tests.support.ports import free_port

# sshd needs /run/sshd and its users, which only its own mount namespace gets.
_SSHD = """
mount -t tmpfs -o mode=755 tmpfs /run; mkdir /run/sshd; mount --bind "$0/passwd" /etc/passwd
exec /usr/sbin/sshd -D -e -f "$0/sshd_config"
"""


@dataclass
class Server:
    repository: Repository  # with a random password; it is not created yet
    data: Path  # where the server keeps the files
    arguments: tuple[str, ...]  # for `shoal backup enable`
    variables: dict[str, str]  # for the same command
    command: list[str]
    ready: str  # what it prints when it listens
    _process: subprocess.Popen[bytes] | None = field(default=None, init=False)

    def start(self) -> None:
        log = self.data.parent / "log"
        with log.open("wb") as output:
            self._process = subprocess.Popen(
                self.command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        wait_until(lambda: self.ready in log.read_text(), f"{log} has {self.ready!r}", 60)

    def send(self, number: int) -> None:
        """Send a signal to the server: with SIGSTOP, it accepts connections but never answers."""
        assert self._process is not None
        with contextlib.suppress(ProcessLookupError):  # its lab has ended
            os.killpg(self._process.pid, number)

    def stop(self) -> None:
        if self._process is not None:
            self.send(signal.SIGKILL)
            self._process.wait()
            self._process = None


@contextlib.contextmanager
def _running(server: Server, switch: Switch | None) -> Iterator[Server]:
    if switch is not None:
        server.command = switch.enter(server.command)
    try:
        server.start()
        yield server
    finally:
        server.stop()


def _place(directory: Path, switch: Switch | None) -> tuple[str, int]:
    (directory / "data").mkdir(parents=True, exist_ok=True)
    return str(switch.address.ip) if switch else "127.0.0.1", free_port()


def s3_server(
    directory: Path, switch: Switch | None = None
) -> contextlib.AbstractContextManager[Server]:
    """Run MinIO with TLS and a private CA."""
    program = shutil.which("minio") or shutil.which("minio", path=Path(sys.executable).parent)
    if program is None:
        pytest.skip("minio is missing: run `make conda-programs`")
    host, port = _place(directory, switch)
    tls = Authority().issue(directory / "tls", "s3", host)
    (tls / "cert.pem").rename(tls / "public.crt")
    (tls / "key.pem").rename(tls / "private.key")
    repository = Repository(
        address=f"s3:https://{host}:{port}/backups",
        password=secrets.token_hex(16),
        access_key_id=secrets.token_hex(8),
        secret_access_key=secrets.token_hex(16),
        ca_certificate=(tls / "ca.pem").read_text(),
    )
    settings = directory / "settings"
    settings.write_text(
        f"MINIO_ROOT_USER={repository.access_key_id}\n"
        f"MINIO_ROOT_PASSWORD={repository.secret_access_key}\n"
    )
    quiet = "MINIO_UPDATE=off", "MINIO_BROWSER=off", "MINIO_CALLHOME_ENABLE=off"
    command = ["env", "-i", f"HOME={directory}", f"MINIO_CONFIG_ENV_FILE={settings}", *quiet]
    command += [program, "server", f"--address={host}:{port}", f"--certs-dir={tls}"]
    server = Server(
        repository,
        directory / "data",
        (repository.address, "--cacert", str(tls / "ca.pem")),
        {
            "AWS_ACCESS_KEY_ID": repository.access_key_id,
            "AWS_SECRET_ACCESS_KEY": repository.secret_access_key,
        },
        [*command, str(directory / "data")],
        "API: ",
    )
    return _running(server, switch)


def new_ssh_key(path: Path) -> tuple[str, str]:
    """Write a key to `path`, and return its private and its public part."""
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path], check=True)
    return path.read_text(), Path(f"{path}.pub").read_text()


def sftp_server(
    directory: Path, switch: Switch | None = None
) -> contextlib.AbstractContextManager[Server]:
    """Run an sshd that serves only SFTP."""
    host, port = _place(directory, switch)
    known = f"[{host}]:{port} {new_ssh_key(directory / 'host_key')[1]}"
    (directory / "known_hosts").write_text(known)
    (directory / "passwd").write_text("store:*:0:0::/:/bin/sh\nsshd:*:100:65534::/:/bin/false\n")
    (directory / "sshd_config").write_text(
        f"ListenAddress {host}:{port}\nHostKey {directory}/host_key\nPidFile none\n"
        f"AuthorizedKeysFile {directory}/key.pub\nStrictModes no\nPasswordAuthentication no\n"
        "Subsystem sftp internal-sftp\nForceCommand internal-sftp\nDisableForwarding yes\n"
        "KexAlgorithms curve25519-sha256\n"
    )
    repository = Repository(
        address=f"sftp://store@{host}:{port}/{directory}/data/backups",
        password=secrets.token_hex(16),
        ssh_key=new_ssh_key(directory / "key")[0],
        known_hosts=known,
    )
    flags = "--ssh-key", str(directory / "key"), "--known-hosts", str(directory / "known_hosts")
    command = ["unshare", "--mount", "sh", "-ec", _SSHD, str(directory)]
    server = Server(
        repository, directory / "data", (repository.address, *flags), {}, command, "listening on"
    )
    return _running(server, switch)
