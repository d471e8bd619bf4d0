"""Stands in for `pg8000.native` in the tutorial's image, because a lab cannot reach PyPI.

It has what the tutorial uses, and talks to a real PostgreSQL through libpq.
"""

import ctypes

libpq = ctypes.CDLL("libpq.so.5")
libpq.PQconnectdb.restype = libpq.PQexecParams.restype = ctypes.c_void_p
libpq.PQerrorMessage.restype = libpq.PQgetvalue.restype = ctypes.c_char_p
libpq.PQresultErrorField.restype = ctypes.c_char_p
PGRES_COMMAND_OK, PGRES_TUPLES_OK = 1, 2


class DatabaseError(Exception):
    __module__ = "pg8000.exceptions"


class Connection:
    def __init__(self, user, *, host, password):
        options = f"user={user} host={host} password={password}"
        self._handle = ctypes.c_void_p(libpq.PQconnectdb(options.encode()))

    def __enter__(self):
        return self

    def __exit__(self, *error):
        libpq.PQfinish(self._handle)

    def run(self, sql, **values):
        for number, name in enumerate(values, 1):
            sql = sql.replace(f":{name}", f"${number}")
        texts = (ctypes.c_char_p * len(values))(*(text.encode() for text in values.values()))
        result = ctypes.c_void_p(
            libpq.PQexecParams(self._handle, sql.encode(), len(values), None, texts, None, None, 0)
        )
        if libpq.PQresultStatus(result) not in (PGRES_COMMAND_OK, PGRES_TUPLES_OK):
            fields = {code: libpq.PQresultErrorField(result, ord(code)) or b"" for code in "SCMP"}
            fields["M"] = fields["M"] or libpq.PQerrorMessage(self._handle)
            raise DatabaseError({code: text.decode() for code, text in fields.items()})
        columns = range(libpq.PQnfields(result))
        return [
            [libpq.PQgetvalue(result, row, column).decode() for column in columns]
            for row in range(libpq.PQntuples(result))
        ]
