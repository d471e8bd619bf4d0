"""A root certificate, and a node's signing request."""

import datetime as dt

from common.crypto.csr import new_csr
from manager.ca import certificates

NOW = dt.datetime.now(dt.UTC)
ROOT = certificates.new_root("c" * 25, NOW)
KEY, REQUEST = new_csr()
