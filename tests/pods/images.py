"""Writes the images that the guests get, as one OCI archive.

    images.py RELEASE-ARCHIVE PAUSE ETCD OUTPUT

| image in `localhost/` | is |
| --- | --- |
| `calamus:1`, `etcd:TAG` | the two images of the release, unchanged |
| `calamus:2`, `etcd:TAG.1` | the same with a label, as a later release |
| `calamus:broken` | one in which no node starts |
| `etcd:original` | etcd itself |
| `pause:1` | the sandbox of a pod |
"""

import copy
import hashlib
import io
import json
import re
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

Json = dict[str, Any]
MEDIA_TYPE = "application/vnd.oci.image"


def to_tar(files: dict[str, bytes]) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for path, content in files.items():
            entry = tarfile.TarInfo(path)
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
    return archive.getvalue()


class Archive:
    def __init__(self, path: str) -> None:
        with tarfile.open(path) as tar:
            self.files = {entry.name: file.read() for entry in tar if (file := tar.extractfile(entry))}
        self.released: list[Json] = json.loads(self.files["index.json"])["manifests"]
        self.images: list[Json] = []

    def read(self, descriptor: Json) -> Json:
        found: Json = json.loads(self.files["blobs/" + descriptor["digest"].replace(":", "/")])
        return found

    def add_blob(self, kind: str, content: bytes) -> Json:
        digest = hashlib.sha256(content).hexdigest()
        self.files[f"blobs/sha256/{digest}"] = content
        return {"mediaType": f"{MEDIA_TYPE}.{kind}", "digest": f"sha256:{digest}", "size": len(content)}

    def add(self, name: str, image: Json) -> None:
        self.images.append({**image, "annotations": {"io.containerd.image.name": f"localhost/{name}"}})

    def derive(self, base: Json, settings: Json, files: dict[str, bytes] | None = None, alone: bool = False) -> Json:
        """An image with other settings and a further layer, or with only that layer."""
        manifest = self.read(base)
        config = copy.deepcopy(self.read(manifest["config"]))
        config["config"].update(settings)
        if alone:
            manifest["layers"], config["rootfs"]["diff_ids"] = [], []
        if files:
            layer = self.add_blob("layer.v1.tar", to_tar(files))
            manifest["layers"].append(layer)
            config["rootfs"]["diff_ids"].append(layer["digest"])
        manifest["config"] = self.add_blob("config.v1+json", json.dumps(config).encode())
        return self.add_blob("manifest.v1+json", json.dumps(manifest).encode())


def files_of_etcd(program: str) -> dict[str, bytes]:
    """The program, and its libraries: it may need some that Calamus does not."""
    listed = subprocess.run(["ldd", program], capture_output=True, text=True).stdout
    libraries = {path: Path("/", path).read_bytes() for path in re.findall(r"=> /(\S+)", listed)}
    return {"usr/local/bin/etcd": Path(program).read_bytes(), **libraries}


def main(release: str, pause: str, etcd: str, output: str) -> None:
    archive = Archive(release)
    of_nodes, of_kubeadm = archive.released
    etcd_name = of_kubeadm["annotations"]["org.opencontainers.image.ref.name"]
    variables = archive.read(archive.read(of_nodes)["config"])["config"]["Env"]
    later = {"Labels": {"release": "later"}}
    sandbox = {"User": "65535:65535", "Entrypoint": ["/pause"], "Cmd": []}

    archive.add("calamus:1", of_nodes)
    archive.add("calamus:2", archive.derive(of_nodes, later))
    archive.add("calamus:broken", archive.derive(of_nodes, {"Env": [*variables, "CALAMUS_WORKERS=0"]}))
    archive.add(etcd_name, of_kubeadm)
    archive.add(f"{etcd_name}.1", archive.derive(of_kubeadm, later))
    archive.add("etcd:original", archive.derive(of_kubeadm, {}, files_of_etcd(etcd)))
    archive.add("pause:1", archive.derive(of_kubeadm, sandbox, {"pause": Path(pause).read_bytes()}, alone=True))
    archive.files["index.json"] = json.dumps({"schemaVersion": 2, "manifests": archive.images}).encode()
    Path(output).write_bytes(to_tar(archive.files))


if __name__ == "__main__":
    main(*sys.argv[1:])
