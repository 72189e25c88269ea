"""Clients of etcd's API for the chart's test. Each database has its credentials in a folder of its name.

writers.py write DATABASE...            writes until it is ended, and logs each acknowledged key
writers.py check DATABASE...            fails if an acknowledged key is missing
writers.py pause SINCE DATABASE...      prints the longest time without an acknowledged write, in seconds
"""

import base64
import http.client
import itertools
import json
import os
import socket
import ssl
import sys
import threading
import time
from pathlib import Path
from typing import Any

SERVICE = "calamus.default.svc"
PODS = "calamus-peers.default.svc"
SLOW = int(os.environ["PODS_SLOW"])
# It stops by itself if the test is killed.
WRITE_SECONDS = 4 * 3600
FAILURES = (OSError, http.client.HTTPException)


class Client:
    """It calls the service. After a failure it calls each pod, so that only a lost quorum stops it for long."""

    def __init__(self, database: str, timeout: float) -> None:
        self.port = 2379 if database == "default" else 2400
        self.timeout = timeout
        self.tls = ssl.create_default_context(cafile=f"{database}/ca.crt")
        self.tls.load_cert_chain(f"{database}/tls.crt", f"{database}/tls.key")
        self.connection: http.client.HTTPConnection | None = None
        self.hosts = [SERVICE]
        self.host = SERVICE

    def connect(self) -> http.client.HTTPConnection:
        if not self.hosts:
            self.hosts = [SERVICE, *socket.gethostbyname_ex(PODS)[2]]
        self.host = self.hosts.pop()
        # The address of a deleted pod does not answer at all.
        plain = socket.create_connection((self.host, self.port), SLOW / 2)
        plain.settimeout(self.timeout)
        connection = http.client.HTTPConnection(SERVICE, self.port)
        connection.sock = self.tls.wrap_socket(plain, server_hostname=SERVICE)
        return connection

    def call(self, method: str, request: dict[str, Any]) -> dict[str, Any]:
        connection, self.connection = self.connection or self.connect(), None
        connection.request("POST", f"/v3/kv/{method}", json.dumps(request))
        response = connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise http.client.HTTPException(body)
        self.connection = None if response.will_close else connection
        # The addresses will be outdated at the next failure.
        self.hosts = []
        answer: dict[str, Any] = json.loads(body)
        return answer


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def write(database: str) -> None:
    client = Client(database, timeout=2 * SLOW)
    end = time.monotonic() + WRITE_SECONDS
    with open(f"{database}/acknowledged", "a", buffering=1) as log:
        while time.monotonic() < end:
            key = f"trial/{time.time_ns()}"
            try:
                client.call("put", {"key": encode(key), "value": encode(database)})
            except FAILURES as error:
                print(time.strftime("%T"), database, client.host, error, flush=True)
                time.sleep(0.2)
                continue
            log.write(f"{key} {time.time()}\n")
            time.sleep(1)


def acknowledged(database: str) -> dict[str, float]:
    lines = Path(f"{database}/acknowledged").read_text().splitlines()
    return {key: float(at) for key, at in map(str.split, lines)}


def check(database: str) -> None:
    expected = acknowledged(database)
    answer = Client(database, timeout=60).call("range", {"key": encode("trial/"), "range_end": encode("trial0")})
    stored = {pair["key"]: pair["value"] for pair in answer.get("kvs", [])}
    lost = [key for key in expected if stored.get(encode(key)) != encode(database)]
    if lost or not expected:
        sys.exit(f"{database} has lost {len(lost)} of {len(expected)} acknowledged keys: {lost[:3]}")
    print(f"{database} has all {len(expected)} acknowledged keys")


def longest_pause(database: str, since: float) -> float:
    moments = [since, *(at for at in acknowledged(database).values() if at > since), time.time()]
    return max(later - earlier for earlier, later in itertools.pairwise(moments))


def main(action: str, *arguments: str) -> None:
    if action == "write":
        for database in arguments:
            threading.Thread(target=write, args=[database]).start()
    elif action == "check":
        for database in arguments:
            check(database)
    else:
        since, *databases = arguments
        print(round(max(longest_pause(database, float(since)) for database in databases)))


if __name__ == "__main__":
    main(*sys.argv[1:])
