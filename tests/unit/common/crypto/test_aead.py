"""Tests the encryption of stored data with AES-256-GCM."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from common.crypto.encryption import DecryptionFailed, FileCipher, key_from_secret

_KEY = bytes.fromhex("feffe9928665731c6d6a8f9467308308" * 2)
_NONCE = bytes.fromhex("cafebabefacedbaddecaf888")
_PLAIN = bytes.fromhex(
    "d9313225f88406e5a55909c5aff5269a86a7a9531534f7da2e4c303d8a318a72"
    "1c3c0c95956809532fcf0e2449a6b525b16aedf5aa0de657ba637b391aafd255"
)
_SEALED = bytes.fromhex(
    "522dc1f099567d07f47f37a32a84427d643a8cdcbfe5c0c97598a2bd2555d1aa"
    "8cb08e48590dbb3da7b08b1056828838c5f61e6393ba7a0abcc9f662898015ad"
)
_CONTEXT = bytes.fromhex("feedfacedeadbeeffeedfacedeadbeefabaddad2")

# Test cases 13 to 16 of McGrew and Viega, The Galois/Counter Mode of Operation
KNOWN = [
    (bytes(32), bytes(12), b"", b"", b"", "530f8afbc74536b9a963b4f1c4cb738b"),
    (
        bytes(32), bytes(12), bytes(16), b"",
        bytes.fromhex("cea7403d4d606b6e074ec5d3baf39d18"), "d0d1c8a799996bf0265b98b5d48ab919",
    ),
    (_KEY, _NONCE, _PLAIN, b"", _SEALED, "b094dac5d93471bdec1a502270e3cc6c"),
    (_KEY, _NONCE, _PLAIN[:60], _CONTEXT, _SEALED[:60], "76fc6ece0f4e1768cddf8853bb2d551b"),
]  # fmt: skip


@pytest.mark.parametrize(("key", "nonce", "plain", "context", "sealed", "tag"), KNOWN)
def test_encryption_gives_the_published_results(key, nonce, plain, context, sealed, tag):
    whole, sealer = nonce + sealed + bytes.fromhex(tag), FileCipher(key)
    with mock.patch("os.urandom", return_value=nonce):
        assert sealer.seal(plain, context) == whole
    assert sealer.open(whole, context) == plain


def test_data_of_release_0_4_0_opens():
    piece = bytes.fromhex("e4b75f03889fc2ca8dafc3cb2c0de06d75e712fb58b00864c91bf74a00aa7815422c")
    sealer = FileCipher.for_file(key_from_secret(bytes(32)), b"salt", "shoal backup")
    assert sealer.open(piece, b"piece 1") == b"stored"


def test_changed_or_truncated_data_is_not_decrypted():
    sealer = FileCipher(_KEY)
    sealed = sealer.seal(b"secret", b"here")
    for position in range(len(sealed)):
        changed = bytearray(sealed)
        changed[position] ^= 0x80
        for damaged in (bytes(changed), sealed[:position]):
            with pytest.raises(DecryptionFailed):
                sealer.open(damaged, b"here")
    with pytest.raises(DecryptionFailed):
        sealer.open(sealed, b"there")
    assert sealer.open(sealed, b"here") == b"secret"


def test_threads_can_share_one_key():
    sealer, pieces = FileCipher(_KEY), [os.urandom(70_000) for _ in range(100)]
    with ThreadPoolExecutor(4) as pool:
        assert [*pool.map(lambda one: sealer.open(sealer.seal(one, b""), b""), pieces)] == pieces


def test_the_command_and_the_shim_start_without_the_package_cryptography():
    modules = "cli.main, cli.commands.cluster.swarm_backup, worker.runtime.shim.shim"
    code = f"import sys, common.crypto.encryption, {modules}; exit('cryptography' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
