"""Somebody who uses a lab cluster with a client certificate, and its administrator."""

import os
import subprocess
import sys
from pathlib import Path

from lab.cluster import Cluster
from lab.machine import Machine
from tests.support.paths import ROOT

SHOAL = [sys.executable, "-m", "cli.main"]


class Holder:
    """Somebody outside of the cluster who has a certificate."""

    def __init__(self, lab: Cluster, home: Path, name: str, *flags: str) -> None:
        self.lab, self.home, self.name = lab, home, name
        self.told = root(lab, "access", "add", name, "--out", str(home / name), *flags)

    def popen(self, *words: str, at: Machine | None = None) -> subprocess.Popen[bytes]:
        env = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.home),
            "PYTHONPATH": str(ROOT),
            "DOCKER_HOST": f"tcp://{(at or self.lab.machines[1]).ip}:2376",
            "DOCKER_TLS_VERIFY": "1",
            "DOCKER_CERT_PATH": str(self.home / self.name),
        }
        command = self.lab.switch.enter(words, self.home)
        return subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)

    def run(self, *words: str, at: Machine | None = None) -> tuple[int, str]:
        with self.popen(*words, at=at) as process:
            text = process.communicate(timeout=180)[0].decode()
        return process.returncode, text.strip()

    def does(self, *words: str, at: Machine | None = None) -> str:
        code, text = self.run(*words, at=at)
        assert code == 0, text
        return text

    def fails(self, *words: str, at: Machine | None = None) -> str:
        code, text = self.run(*words, at=at)
        assert code != 0, text
        return text


def root(lab: Cluster, *words: str) -> str:
    env = lab.machines[0].shell_environment()
    done = subprocess.run([*SHOAL, *words], env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout
