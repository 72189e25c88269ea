"""Checks the addresses, the database and the certificates that a client is given."""

import base64
import binascii
import re
from collections.abc import Iterable
from pathlib import Path

import grpc

from ._errors import ConnectError, Failure

DATABASE_ID = "[0-9a-f]{32}"
# The kinds of key that nodes take and grpcio does not, by the object id at the start of such a key.
UNUSABLE_KEYS = {"Ed25519": bytes.fromhex("06032b6570"), "P-521": bytes.fromhex("06052b81040023")}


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


def explain_keys(certs: Path, why: str) -> str | None:
    """Returns advice if the kind of a key may be `why` no node has answered."""
    advice = "which grpcio cannot use; issue it again with P-256, P-384 or RSA"
    if kind := _unusable_kind(certs / "tls.key"):
        return f"the certificate in {certs} has a key of {kind}, {advice}"
    if "HANDSHAKE_FAILURE" in why:
        return f"the node's certificate may have a key of {' or '.join(UNUSABLE_KEYS)}, {advice}"
    return None


def _unusable_kind(key_file: Path) -> str | None:
    try:
        match = re.search(rb"PRIVATE KEY-----([^-]+)-----END", key_file.read_bytes())
        key = base64.b64decode(match[1]) if match else b""
    except OSError, binascii.Error:
        return None
    return next((kind for kind, object_id in UNUSABLE_KEYS.items() if object_id in key), None)
