"""request-health.py URL: fails, and says why, unless the URL answers with a status from 200 to 399.

`dqlite run --health` runs this, because a machine may have no curl. As in a load balancer's check, a redirect is
not followed, no proxy is used, and the certificate is not verified: it would not name localhost.
"""

import http.client
import ssl
import sys
from urllib.parse import urlsplit

url = urlsplit(sys.argv[1])
connection = http.client.HTTPConnection(url.netloc)
if url.scheme == "https":
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    connection = http.client.HTTPSConnection(url.netloc, context=context)
try:
    connection.request("GET", url._replace(scheme="", netloc="", fragment="").geturl() or "/")
    status = connection.getresponse().status
except (OSError, http.client.HTTPException) as error:
    sys.exit(f"{sys.argv[1]} does not answer: {error}")
if not 200 <= status < 400:
    sys.exit(f"{sys.argv[1]} answers with status {status}")
