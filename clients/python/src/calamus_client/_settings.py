"""Checks the addresses, the database and the certificates that a client is given."""

import re
from collections.abc import Iterable
from pathlib import Path

import grpc

from ._errors import ConnectError, Failure

DATABASE_ID = "[0-9a-f]{32}"


def parse_addresses(endpoints: str | Iterable[str]) -> list[str]:
    text = endpoints if isinstance(endpoints, str) else ",".join(endpoints)
    addresses = [address.strip() for address in text.split(",")]
    for address in addresses:
        match = re.fullmatch(r"(?:[\w.-]+|\[[0-9a-fA-F:.]+\]):([0-9]{1,5})", address)
        if not match or not 0 < int(match[1]) < 65_536:
            raise ValueError(f"{address!r} is not HOST:PORT; an example: 127.0.0.1:7001")
    return addresses


def parse_database(name: str) -> str | None:
    """Returns None for "default"."""
    if not re.fullmatch("(?!-)[a-z0-9-]{1,63}(?<!-)", name) or re.fullmatch(DATABASE_ID, name):
        advice = 'give 1 to 63 lower-case letters, digits and inner hyphens, as in "team-a"'
        raise ValueError(f"{name!r} cannot name a database; {advice}")
    return None if name == "default" else name


def load_tls(certs: Path) -> grpc.ChannelCredentials:
    has_own = (certs / "tls.crt").exists() or (certs / "tls.key").exists()
    names = ("ca.crt", "tls.key", "tls.crt") if has_own else ("ca.crt",)
    advice = "give a directory that `calamus pki` made"
    try:
        files = [(certs / name).read_bytes() for name in names]
    except OSError as error:
        message = f"cannot read {error.filename}: {error.strerror}"
        raise Failure("bad_certificate", message).to(ConnectError, advice) from None
    for name, content in zip(names, files, strict=True):
        if b"-----BEGIN " not in content:
            raise Failure("bad_certificate", f"{certs / name} is not a PEM file").to(ConnectError, advice)
    return grpc.ssl_channel_credentials(*files)
