"""Generates `calamus_client.v1` for a wheel, and puts the .proto files into a source distribution."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class Stubs(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        root = Path(self.root)
        protos = root / "proto" if (root / "proto").is_dir() else root.parent.parent / "proto"
        files = sorted(str(file.relative_to(protos)) for file in protos.glob("calamus/v1/*.proto"))
        if not files:
            raise FileNotFoundError(
                f"cannot generate the stubs: {protos}/calamus/v1 has no .proto files; "
                "build within the repository, or from a source distribution"
            )
        if self.target_name == "sdist":
            build_data["force_include"].update({str(protos / file): f"proto/{file}" for file in files})
        else:
            generate(protos, files, root / "src/calamus_client/v1")


def generate(protos: Path, files: list[str], package: Path) -> None:
    shutil.rmtree(package, ignore_errors=True)
    package.mkdir()
    (package / "__init__.py").write_text('"""The messages of the protocol, generated from proto/calamus/v1."""\n')
    with tempfile.TemporaryDirectory() as out:
        protoc = [sys.executable, "-m", "grpc_tools.protoc", "-I.", f"--python_out={out}", f"--pyi_out={out}"]
        subprocess.run([*protoc, *files], cwd=protos, check=True)
        for stub in Path(out, "calamus/v1").iterdir():
            # protoc names the modules after the protobuf package.
            code = stub.read_text("utf-8").replace("from calamus.v1 import", "from calamus_client.v1 import")
            code = code.replace("(DESCRIPTOR, 'calamus.v1.", "(DESCRIPTOR, 'calamus_client.v1.")
            (package / stub.name).write_text(code, "utf-8")
