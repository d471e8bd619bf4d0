"""The forms of a remote repository's address, for the command and for nodes."""

import re

_HOST = r"[A-Za-z0-9_][A-Za-z0-9_.-]*"
_IPV6 = r"\[[0-9A-Fa-f:.]+\]"
_USER = r"(?P<user>[A-Za-z0-9_][A-Za-z0-9_.@+-]*)"
S3 = re.compile(rf"s3:(https?://)?({_HOST}|{_IPV6})(:[0-9]{{1,5}})?/[^/?#@][^?#]*")
SFTP = re.compile(rf"sftp:{_USER}@(?P<host>{_HOST}):(?P<path>.+)")
SFTP_URL = re.compile(
    rf"sftp://{_USER}@(?P<host>{_HOST}|{_IPV6})(:(?P<port>[0-9]{{1,5}}))?/(?P<path>[^?#]+)"
)
