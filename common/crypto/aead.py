"""Encrypts with AES-256-GCM, using the libcrypto that Python's `hashlib` and `ssl` have loaded.

The package `cryptography` loads a second OpenSSL, which costs a manager 9 MB of memory. So this
module uses the package only if Python's libcrypto cannot be used. Calls through ctypes take longer:
to encrypt 4 KiB takes 4.3 µs, and with `cryptography` 1.2 µs.

`PyDLL` keeps the interpreter's lock (GIL) during a call. It can take longer to get the lock back
than to encrypt a piece of data.
"""

import contextlib
import ctypes
import functools
import threading
from ctypes import c_char_p, c_int, c_ulong, c_void_p
from typing import Any, Protocol

TAG_BYTES = 16
MAX_BYTES = 2**31 - 1 - TAG_BYTES  # OpenSSL's EVP functions take lengths as a C int

_KEPT_BYTES = 512 << 10  # largest output buffer that is kept for the next call

# Numbers of EVP_CIPHER_CTX_ctrl commands from openssl/evp.h, the same since OpenSSL 1.0.1
_SET_TAG, _GET_TAG = 0x11, 0x10


class Aead(Protocol):
    """Encrypts and decrypts with one key. Any thread may call its methods."""

    def encrypt(self, nonce: bytes, plain: bytes, context: bytes) -> bytes:
        """Return ciphertext and tag."""
        ...

    def decrypt(self, nonce: bytes, sealed: bytes, context: bytes) -> bytes | None:
        """Return the plain text, or None if the tag does not fit the key and the arguments."""
        ...


def aes_256_gcm(key: bytes) -> Aead:
    """Return an object that encrypts with `key`. Nonces must have 12 bytes. Tags have 16 bytes."""
    library = find_libcrypto()
    return Packaged(key) if library is None else Evp(library, key)


class CryptoFailed(Exception):
    """OpenSSL's libcrypto refused a call. The message has OpenSSL's reason."""


class Libcrypto:
    """The functions of libcrypto that this module calls, from OpenSSL 1.1 or later.

    Raises AttributeError if `library` lacks one of them.
    """

    def __init__(self, library: ctypes.CDLL) -> None:
        def function(name: str, result: Any, *arguments: Any) -> Any:
            found = getattr(library, name)
            found.restype, found.argtypes = result, arguments
            return found

        initial = (c_void_p, c_void_p, c_void_p, c_char_p, c_char_p)
        update = (c_void_p, c_void_p, c_void_p, c_char_p, c_int)
        self.cipher = function("EVP_aes_256_gcm", c_void_p)()
        self.new = function("EVP_CIPHER_CTX_new", c_void_p)
        self.free = function("EVP_CIPHER_CTX_free", None, c_void_p)
        self.control = function("EVP_CIPHER_CTX_ctrl", c_int, c_void_p, c_int, c_int, c_void_p)
        self.encrypt = (
            function("EVP_EncryptInit_ex", c_int, *initial),
            function("EVP_EncryptUpdate", c_int, *update),
            function("EVP_EncryptFinal_ex", c_int, c_void_p, c_void_p, c_void_p),
        )
        self.decrypt = (
            function("EVP_DecryptInit_ex", c_int, *initial),
            function("EVP_DecryptUpdate", c_int, *update),
            function("EVP_DecryptFinal_ex", c_int, c_void_p, c_void_p, c_void_p),
        )
        self._get_error = function("ERR_get_error", c_ulong)
        self._error_text = function("ERR_error_string_n", None, c_ulong, c_char_p, ctypes.c_size_t)

    def forget_errors(self) -> str:
        """Empty this thread's queue of OpenSSL errors, and return the text of the first error.

        Otherwise, Python's `ssl`, which reads the same queue, would report these errors.
        """
        first = self._get_error()
        while self._get_error():
            pass
        text = ctypes.create_string_buffer(256)
        self._error_text(first, text, len(text))
        return text.value.decode(errors="replace") if first else "no reason given"


@functools.cache
def find_libcrypto() -> Libcrypto | None:
    """Return the libcrypto that Python's `_hashlib` uses, or None if it cannot be used."""
    import _hashlib

    # If `_hashlib` has no file, it is part of the interpreter, and libcrypto perhaps too.
    with contextlib.suppress(OSError, AttributeError):
        return Libcrypto(ctypes.PyDLL(getattr(_hashlib, "__file__", None)))
    return None


class Evp:
    """Encrypts and decrypts with libcrypto, which wipes its key when this object is deleted."""

    def __init__(self, library: Libcrypto, key: bytes) -> None:
        self._contexts: list[int] = []
        self._library = library
        if len(key) != 32:
            raise ValueError(f"a key of AES-256 has 32 bytes, not {len(key)}")
        self._encrypting = self._context(library.encrypt[0], key)
        self._decrypting = self._context(library.decrypt[0], key)
        # An OpenSSL context handles one message at a time, and threads can switch between calls.
        self._lock = threading.Lock()
        self._count = c_int()
        self._at_count = ctypes.addressof(self._count)
        self._out = ctypes.create_string_buffer(4096)

    def __del__(self) -> None:
        for context in self._contexts:
            self._library.free(context)

    def encrypt(self, nonce: bytes, plain: bytes, context: bytes) -> bytes:
        """Return ciphertext and tag.

        Raises ValueError if the nonce does not have 12 bytes, OverflowError for more than MAX_BYTES
        of data or context, and CryptoFailed.
        """
        size = _checked(nonce, plain, context)
        begin, update, end = self._library.encrypt
        state = self._encrypting
        with self._lock:
            room = self._room(size + TAG_BYTES)
            at = ctypes.addressof(room)
            if not (
                begin(state, None, None, None, nonce) == 1
                and update(state, None, self._at_count, context, len(context)) == 1
                and update(state, at, self._at_count, plain, size) == 1
                and end(state, at + size, self._at_count) == 1
                and self._library.control(state, _GET_TAG, TAG_BYTES, at + size) == 1
            ):
                raise CryptoFailed(self._library.forget_errors())
            return ctypes.string_at(at, size + TAG_BYTES)

    def decrypt(self, nonce: bytes, sealed: bytes, context: bytes) -> bytes | None:
        """Return the plain text, or None if the tag is missing or does not fit.

        Raises the same errors as `encrypt`.
        """
        size = _checked(nonce, sealed, context) - TAG_BYTES
        if size < 0:
            return None
        begin, update, end = self._library.decrypt
        tag = ctypes.create_string_buffer(sealed[size:], TAG_BYTES)
        state = self._decrypting
        with self._lock:
            room = self._room(size)
            at = ctypes.addressof(room)
            if not (
                begin(state, None, None, None, nonce) == 1
                and update(state, None, self._at_count, context, len(context)) == 1
                and update(state, at, self._at_count, sealed, size) == 1
                and self._library.control(state, _SET_TAG, TAG_BYTES, ctypes.addressof(tag)) == 1
            ):
                raise CryptoFailed(self._library.forget_errors())
            if end(state, at + size, self._at_count) != 1:
                self._library.forget_errors()
                return None
            return ctypes.string_at(at, size)

    def _room(self, size: int) -> "ctypes.Array[ctypes.c_char]":
        """Return a buffer of at least `size` bytes.

        Buffers of up to `_KEPT_BYTES` are reused, because it takes longer to get new memory than to
        encrypt the data.
        """
        if size <= len(self._out):
            return self._out
        room = ctypes.create_string_buffer(size)
        if size <= _KEPT_BYTES:
            self._out = room
        return room

    def _context(self, begin: Any, key: bytes) -> int:
        context: int | None = self._library.new()
        if not context:
            raise MemoryError
        self._contexts.append(context)
        if begin(context, self._library.cipher, None, key, None) != 1:
            raise CryptoFailed(self._library.forget_errors())
        return context


class Packaged:
    """Encrypts and decrypts like `Evp`, but with the package `cryptography`."""

    def __init__(self, key: bytes) -> None:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self._aead = AESGCM(key)

    def encrypt(self, nonce: bytes, plain: bytes, context: bytes) -> bytes:
        """Return ciphertext and tag."""
        return self._aead.encrypt(nonce, plain, context)

    def decrypt(self, nonce: bytes, sealed: bytes, context: bytes) -> bytes | None:
        """Return the plain text, or None if the tag does not fit."""
        from cryptography.exceptions import InvalidTag

        try:
            return self._aead.decrypt(nonce, sealed, context)
        except InvalidTag:
            return None


def _checked(nonce: bytes, data: bytes, context: bytes) -> int:
    """Check the arguments of a call to libcrypto, and return the length of `data`.

    Raises ValueError or OverflowError for arguments that C would misread.
    """
    if len(nonce) != 12:
        raise ValueError(f"a nonce has 12 bytes, not {len(nonce)}")
    if max(len(data), len(context)) > MAX_BYTES:
        raise OverflowError("more than 2 GiB cannot be sealed in one piece")
    return len(data)
