"""Tries `node add --restore` with wrong kits, broken repositories, Ctrl-C and kill -9."""

import hashlib
import os
import random
import secrets
import signal
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from cli.backups.recovery_kit import encode_kit, read_kit
from common.state_backups.backup_key import new_backup_key
from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from tests.support.backups.backup_servers import Server, s3_server
from tests.support.lab.ssh_lab import Laptop, rent

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]


class Site:
    """An old manager whose service has a volume, and a new machine that has only a daemon."""

    def __init__(self, cluster: Cluster) -> None:
        cluster.prepare(2, 1)
        self.old, self.new = cluster.machines
        self.laptop, self.said = Laptop(cluster), ""
        rent(self.new, self.laptop)
        (self.new.directory / "bin/shoal").symlink_to("installed")
        cluster.each(lambda machine: machine.start_daemon())
        cluster.init(self.old)
        cluster.load(images.busybox(cluster.directory / "busybox.tar"))
        mount = "--mount=type=volume,source=data,target=/data"
        create = "service", "create", "--no-resolve-image", "--name=db", "--detach"
        self.shoal(self.old, *create, mount, "busybox", "sleep", "9999")
        wait_until(lambda: self.old.api.get("/containers/json"), "db runs", 60)
        self.order = secrets.token_hex(8)
        self.file(self.old).write_text(self.order)
        self.add = "node", "add", "--new-cluster", f"root@{self.new.ip}"

    def file(self, machine: Machine) -> Path:
        return Path(machine.api.get("/volumes/data")["Mountpoint"], "orders")

    def shoal(self, machine: Machine, *words: str, **more) -> str:
        return self._heard(self.laptop.shoal("-H", machine.host, *words, **more))

    def restore(self, *words: str, kit: str = "kit", code: int = 0) -> str:
        return self._heard(self.laptop.shoal(*self.add, f"--restore={kit}", *words, code=code))

    def refused(self, *words: str, kit: str = "kit") -> str:
        said = self.restore(*words, kit=kit, code=1)
        self.check_empty()
        return said

    def disturbed(
        self, machine: Machine, words: tuple[str, ...], how: Callable[[int], None]
    ) -> str:
        """Run `shoal`, and call `how` with its id when restic has started on `machine`."""
        wait_until(lambda: not has_restic(machine), "the earlier restic has ended", 60)
        with self.laptop.start(*words) as process:
            wait_until(lambda: has_restic(machine) or process.poll() is not None, "restic runs", 60)
            how(process.pid)
            said = self._heard(process.communicate()[0])
        assert process.returncode != 0, said
        return said

    def check_empty(self) -> None:
        assert self.new.api.get("/info")["Swarm"]["LocalNodeState"] == "inactive"
        assert not self.new.api.get("/volumes")["Volumes"]
        wait_until(lambda: not has_restic(self.new), "restic has ended", 60)

    def check_back(self) -> None:
        assert self.file(self.new).read_text() == self.order
        assert [one["Name"] for one in self.new.api.get("/volumes")["Volumes"]] == ["data"]
        assert "o problems" in self.shoal(self.new, "why")
        texts = self.said + self.old.log.read_text() + self.new.log.read_text()
        texts += (self.laptop.home / "ssh.log").read_text() + self.shoal(self.new, "audit")
        for kit in (read_kit(self.laptop.home / name) for name in ("kit", "s3.kit")):
            hidden = kit.state_key, kit.repository.password, kit.repository.secret_access_key
            assert not [one for one in hidden if one and one in texts]
        assert "Traceback" not in texts

    def _heard(self, said: str) -> str:
        self.said += said
        return said


def has_restic(machine: Machine) -> bool:
    return "restic" in machine.exec("sh", "-c", "cat /proc/[0-9]*/comm || true").split()


@pytest.mark.release_check
def test_bad_days_change_nothing_and_the_same_command_continues(cluster, tmp_path):
    site = Site(cluster)
    site.shoal(site.old, "swarm", "update", "--autolock=true")
    key = site.shoal(site.old, "swarm", "unlock-key", "-q")
    directory = tmp_path / "repository"
    directory.mkdir()
    site.shoal(site.old, "backup", "enable", str(directory), "--kit=kit")
    earlier = {*directory.glob("data/*/*")}
    site.shoal(site.old, "backup", "run", "/cluster")
    newest = {*directory.glob("data/*/*")} - earlier
    assert "read 1 service" in site.shoal(site.old, "backup", "check", "/cluster")
    assert "managers of this cluster still run" in site.refused()
    site.shoal(site.old, "backup", "disable")

    with s3_server(tmp_path / "s3", cluster.switch) as server:
        variables = f"import os; os.environ.update({server.variables})"
        enable = "backup", "enable", *server.arguments, "--kit=s3.kit"
        site.shoal(site.old, *enable, change=variables)
        server.send(signal.SIGSTOP)  # restic waits, so no command ends before it is disturbed
        run = "-H", site.old.host, "backup", "run"
        assert "was lost" in site.disturbed(site.old, run, lambda _: site.old.kill_daemon())
        server.send(signal.SIGCONT)

        try_wrong_kits(site, tmp_path)
        damage(site, directory, newest)
        restore_with_interruptions(site, server, key)
        site.check_back()


def try_wrong_kits(site: Site, tmp_path: Path) -> None:
    kit = read_kit(site.laptop.home / "kit")

    def refused(state_key: str = kit.state_key, **fields: str) -> str:
        wrong = replace(kit, repository=replace(kit.repository, **fields), state_key=state_key)
        (site.laptop.home / "wrong").write_bytes(encode_kit(wrong))
        return site.refused(kit="wrong")

    (tmp_path / "empty").mkdir()
    assert "the password does not open" in refused(password="another")
    assert "is not the key of this backup" in refused(new_backup_key(random.SystemRandom()))
    assert "has no directory" in refused(address=f"{tmp_path}/away")
    assert "there is no repository" in refused(address=f"{tmp_path}/empty")


def damage(site: Site, directory: Path, packs: set[Path]) -> None:
    """Damage the files of the newest version of the cluster, and follow the advice."""
    for pack in packs:
        pack.write_bytes(bytes(pack.stat().st_size))
    said = site.refused()
    assert "is damaged" in said
    older = said.partition("add: --restore-version ")[2].split()[0]
    # A new file, because the machine has the others in restic's cache.
    (directory / "snapshots" / hashlib.sha256(bytes(200)).hexdigest()).write_bytes(bytes(200))
    assert "may be the newest" in site.refused()
    assert "it has 1 service" in site.restore("--dry-run", f"--restore-version={older}")
    site.check_empty()


def restore_with_interruptions(site: Site, server: Server, key: str) -> None:
    new, add = site.new, (*site.add, "--restore=s3.kit")

    def interrupt_twice() -> None:
        server.send(signal.SIGSTOP)
        assert "Interrupted" in site.disturbed(new, add, lambda pid: os.killpg(pid, signal.SIGINT))
        assert "was lost" in site.disturbed(new, add, lambda _: new.kill_daemon())
        new.start_daemon()
        wait_until(lambda: not has_restic(new), "the restic of the dead daemon has ended", 60)
        server.send(signal.SIGCONT)

    interrupt_twice()
    site.check_empty()
    # This attempt creates the cluster, and ends before the volumes.
    assert "no version '1999'" in site.restore("--restore-version=data=1999", kit="s3.kit", code=1)
    interrupt_twice()
    assert "shoal swarm unlock" in site.restore(kit="s3.kit", code=1)
    site.shoal(new, "swarm", "unlock", typed=key)
    assert "Autolock is on" in site.restore(kit="s3.kit")
