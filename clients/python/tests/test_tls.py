"""TLS, certificates and passwords."""

import asyncio
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import Cluster, running
from looped import looped

from calamus_client import Client, ConnectError, NotCommitted, aio, op


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(tmp_path_factory.mktemp("secure"), tls=True) as cluster:
        yield cluster


def password(secure: Cluster) -> str:
    return (secure.certs / "ann.password").read_text().strip()


def test_a_certificate_signs_in(secure: Cluster, tree: str) -> None:
    with Client(secure.endpoints, certs=secure.certs / "admin") as db:
        db.put(tree, "k", "v")
        assert [entry.value for entry in db.scan(tree)] == [b"v"]


def test_a_password_gives_the_users_rights_through_a_failover(secure: Cluster) -> None:
    leader = secure.leader()
    with Client(secure.addresses[leader], certs=secure.certs, user="ann", password=password(secure)) as db:
        with pytest.raises(NotCommitted, match="permission_denied"):
            db.put("accounts", "k", "v")
        with db.watch("greetings") as watch, db.session() as session, secure.without(leader):
            session.txn(op.put("greetings", "hello", "world"))
            assert next(watch).changes[-1].value == b"world"


def test_a_hung_address_leaves_time_to_sign_in_elsewhere(secure: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("calamus_client._nodes.PROBE_SECONDS", 9)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoints = f"127.0.0.1:{silent.getsockname()[1]},{secure.endpoints}"
        with Client(endpoints, certs=secure.certs, user="ann", password=password(secure), timeout=9) as db:
            assert db.put("greetings", "k", "v").position


def test_a_rejected_token_is_replaced(secure: Cluster) -> None:
    with Client(secure.endpoints, certs=secure.certs, user="ann", password=password(secure)) as db:
        # Setting a password ends the user's tokens, even if it is the same.
        secure.cli("user", "change", "ann", "--set-password", CALAMUS_NEW_PASSWORD=password(secure))
        assert db.put("greetings", "k", "v").position


@looped
async def test_a_shared_stream_gets_a_new_token(secure: Cluster) -> None:
    async with aio.Client(secure.endpoints, certs=secure.certs, user="ann", password=password(secure)) as db:
        for _ in range(2):
            await asyncio.gather(*(db.put("greetings", "k", "v") for _ in range(100)))
            secure.cli("user", "change", "ann", "--set-password", CALAMUS_NEW_PASSWORD=password(secure))
        assert await db.run(lambda txn: txn.get("greetings", "k"))
        assert (await db.who_am_i()).name == "ann"
    with pytest.raises(ConnectError, match="not_signed_in"):
        await aio.Client(secure.endpoints, certs=secure.certs).connect()


@pytest.mark.parametrize(("kind", "option"), [("Ed25519", "ed25519"), ("P-521", "ec")])
def test_a_kind_of_key_that_grpcio_lacks_is_named(secure: Cluster, tmp_path: Path, kind: str, option: str) -> None:
    shutil.copy(secure.certs / "ca.crt", tmp_path)
    curve = ["-pkeyopt", "ec_paramgen_curve:P-521"] if option == "ec" else []
    signer = ["-CA", str(secure.certs / "ca.crt"), "-CAkey", str(secure.certs / "ca.key")]
    command = f"openssl req -x509 -nodes -subj /CN=admin -keyout tls.key -out tls.crt -newkey {option}".split()
    subprocess.run([*command, *curve, *signer], cwd=tmp_path, check=True, capture_output=True)
    with pytest.raises(ConnectError, match=f"has a key of {kind}"):
        Client(secure.endpoints, certs=tmp_path, timeout=2)


def test_refusals_name_their_reason(secure: Cluster, tmp_path: Path) -> None:
    with pytest.raises(ConnectError, match="tls_required"):
        Client(secure.endpoints)
    with pytest.raises(ConnectError, match="not_signed_in"):
        Client(secure.endpoints, certs=secure.certs)
    with pytest.raises(ConnectError, match="bad_credentials") as refused:
        Client(secure.endpoints, certs=secure.certs, user="ann", password="open sesame")
    assert "sesame" not in str(refused.value)
    with pytest.raises(ConnectError, match="cannot read .*ca.crt"):
        Client(secure.endpoints, certs=tmp_path)
    (tmp_path / "ca.crt").touch()
    with pytest.raises(ConnectError, match="not a PEM file"):
        Client(secure.endpoints, certs=tmp_path)


def test_a_node_of_another_authority_is_not_trusted(secure: Cluster, tmp_path: Path) -> None:
    subprocess.run([secure.binary, "pki", "init", tmp_path / "other"], check=True, capture_output=True)
    certs = shutil.copytree(secure.certs / "admin", tmp_path / "mixed")
    shutil.copy(tmp_path / "other" / "ca.crt", certs)
    with pytest.raises(ConnectError, match="CERTIFICATE_VERIFY_FAILED"):
        Client(secure.endpoints, certs=certs, timeout=2)
