"""Checks that machine code matches the assembly code in the comments beside it."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from worker.runtime.init import pid1

pytestmark = pytest.mark.extra_programs

CHILD, BUSY = 0x11223344, 0x55667788
_LINE = re.compile(r"^    code\.\w+\(.*?\)  # (.+)$", re.MULTILINE)


def assemble_comments(module: object, directory: Path, **symbols: int) -> bytes:
    """Return the machine code for the assembly code in the comments of `module`."""
    if shutil.which("as") is None or shutil.which("objcopy") is None:
        pytest.skip("the package binutils is not installed")
    source = Path(str(getattr(module, "__file__", ""))).read_text()
    lines = _LINE.findall(source)
    assert len(lines) > 10
    (directory / "code.s").write_text("\n".join(lines) + "\n")
    named = [f"--defsym={name}={value}" for name, value in symbols.items()]
    subprocess.run(["as", "--64", *named, "-o", "code.o", "code.s"], cwd=directory, check=True)
    command = ["objcopy", "-O", "binary", "-j", ".text", "code.o", "code"]
    subprocess.run(command, cwd=directory, check=True)
    return (directory / "code").read_bytes()


def test_pid1_matches_its_assembly_code(tmp_path: Path) -> None:
    program = pid1.build_init_binary(CHILD, BUSY)
    mask = pid1._BASE + pid1._HEADERS
    code = assemble_comments(pid1, tmp_path, child=CHILD, busy=BUSY, mask=mask, name=mask + 8)
    assert program.endswith(pid1._NAME + code)
