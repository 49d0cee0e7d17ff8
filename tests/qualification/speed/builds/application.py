"""The application that is edited: a large base image, and a last layer with its sources."""

import json
import shutil
import subprocess
import tarfile
import uuid
from dataclasses import dataclass
from pathlib import Path

from qualification.docker.engine import Engine
from qualification.lab import Failure
from qualification.speed import sample_files
from qualification.speed.waits.projects import CHECK

SOURCES_BYTES = 20_000_000

# The file that changes, in the checkout and in a container.
EDITED = "sources/edited"


def import_base(engine: Engine, name: str, hello: Path, n_bytes: int, n_copies: int = 1) -> None:
    """Creates an image of one layer, with this many copies of the sample files."""
    command = [*engine.command, "import", "-", name]
    with subprocess.Popen(command, env=engine.environment, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as process:
        with tarfile.open(fileobj=process.stdin, mode="w|", dereference=True) as archive:
            archive.add(hello, "hello")
            archive.add(shutil.which("busybox") or "busybox", "bin/busybox")
            for program in ("cat", "dd", "rm", "sh", "tar", "test", "wget"):
                link = tarfile.TarInfo(f"bin/{program}")
                link.type = tarfile.SYMTYPE
                link.linkname = "busybox"
                archive.addfile(link)

            # A sample begins with the files of the sources. They are left out, or a delta could find them in the base.
            sources = set(sample_files.sample(SOURCES_BYTES))
            sample = sample_files.sample(SOURCES_BYTES + n_bytes)
            files = [file for file in sample if file not in sources]
            for copy in range(n_copies):
                for file, _ in files:
                    archive.add(file, f"copy-{copy}{file}")

    if process.returncode != 0:
        raise Failure(f"Docker did not import {name}")


@dataclass(frozen=True)
class Checkout:
    directory: Path
    services: tuple[str, ...]

    @staticmethod
    def create(
        directory: Path, base: str, services: tuple[str, ...] = ("web",), has_packages: bool = False
    ) -> "Checkout":
        (directory / "sources").mkdir(parents=True)
        for number, (file, _) in enumerate(sample_files.sample(SOURCES_BYTES)):
            shutil.copyfile(file, directory / f"sources/{number}")

        packages = "ADD packages.tar /\n" if has_packages else ""
        (directory / "Dockerfile").write_text(f'FROM {base}\n{packages}COPY sources /sources\nCMD ["/hello"]\n')
        service = {"build": ".", "expose": ["8080"], "healthcheck": CHECK}
        (directory / "compose.yaml").write_text(json.dumps({"services": dict.fromkeys(services, service)}))

        checkout = Checkout(directory, services)
        checkout.edit()
        return checkout

    @property
    def name(self) -> str:
        return self.directory.name

    @property
    def version(self) -> str:
        return (self.directory / EDITED).read_text()

    def install(self, packages: Path) -> None:
        """Stands in for the step of a build that installs dependencies, because the engine has no network."""
        shutil.copy2(packages, self.directory / "packages.tar")

    def edit(self) -> None:
        (self.directory / EDITED).write_text(uuid.uuid4().hex)
