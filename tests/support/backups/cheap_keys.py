"""Makes the key of a restic repository cheap to open.

restic tunes scrypt to take half a second of CPU time in each command, which is most of what a test
of backups costs. The format is in restic's manual, under "Keys, Encryption and MAC".
"""

import base64
import hashlib
import json
import random
import subprocess
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt
from cryptography.hazmat.primitives.poly1305 import Poly1305

from cli.backups.choose_kit import choose_kit
from cli.backups.recovery_kit import write_kit
from common.host import restic

_CHEAP = {"N": 128, "r": 1, "p": 1}


def create_cheap_repository(directory: Path, kit_file: Path) -> None:
    """Create an empty repository, and the kit with which `shoal backup enable` opens it."""
    kit = choose_kit(str(directory), str(kit_file), None, None, random.SystemRandom())
    password = kit.repository.password
    init = [restic.find_binary(), "init", "--quiet", "--no-cache", "--repo", directory]
    subprocess.run(init, env={"RESTIC_PASSWORD": password}, check=True)
    make_key_cheap(directory, password)
    write_kit(kit_file, kit)


def make_key_cheap(repository: Path, password: str) -> None:
    """Encrypt the repository's only key again, with the same password."""
    [path] = (repository / "keys").iterdir()
    key_file = json.loads(path.read_bytes())
    sealed = base64.b64decode(key_file["data"])
    nonce, ciphertext = sealed[:16], sealed[16:-16]
    master_key = _aes_ctr(_derive(password, key_file)[:32], nonce, ciphertext)

    key_file |= _CHEAP
    sealed = _seal(_derive(password, key_file), nonce, master_key)
    key_file["data"] = base64.b64encode(sealed).decode()
    content = json.dumps(key_file).encode()
    path.unlink()
    path.with_name(hashlib.sha256(content).hexdigest()).write_bytes(content)


def _derive(password: str, key_file: dict[str, Any]) -> bytes:
    salt = base64.b64decode(key_file["salt"])
    return Scrypt(salt, 64, key_file["N"], key_file["r"], key_file["p"]).derive(password.encode())


def _seal(keys: bytes, nonce: bytes, plaintext: bytes) -> bytes:
    encryption_key, mac_k, mac_r = keys[:32], keys[32:48], keys[48:]
    ciphertext = _aes_ctr(encryption_key, nonce, plaintext)
    encrypted_nonce = _aes_ctr(mac_k, nonce, bytes(16))
    return nonce + ciphertext + Poly1305.generate_tag(mac_r + encrypted_nonce, ciphertext)


def _aes_ctr(key: bytes, nonce: bytes, data: bytes) -> bytes:
    return Cipher(algorithms.AES(key), modes.CTR(nonce)).encryptor().update(data)
