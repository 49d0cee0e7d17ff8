"""Real dependencies from PyPI and npm, each installed from scratch before and after one upgrade."""

import hashlib
import shutil
import subprocess
import sys
import tarfile
from dataclasses import dataclass
from pathlib import Path

from qualification.lab import Failure
from qualification.part import TARGET, NotRun

CACHE = TARGET / "qualify/packages"

# The file in an installation that contains the upgraded requirement.
MARKER = "packages/upgraded"


@dataclass(frozen=True)
class Packages:
    index: str
    # Installs into the directory that follows it.
    installer: tuple[str, ...]
    unchanged: tuple[str, ...]
    old: str
    new: str

    def archive(self, requirement: str) -> Path:
        """Returns a tar file of an installation with `old` or `new`. It is kept for later runs."""
        requirements = [*self.unchanged, requirement]
        archive = CACHE / f"{self.index}-{hashlib.sha256(' '.join(requirements).encode()).hexdigest()[:12]}.tar"
        if archive.exists():
            return archive
        if not shutil.which(self.installer[0]):
            raise NotRun(f"it needs {self.installer[0]}")

        # As in a build, the path is always the same. Python writes it into compiled modules.
        directory = CACHE / "packages"
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        done = subprocess.run([*self.installer, str(directory), *requirements], capture_output=True, text=True)
        if done.returncode != 0:
            raise Failure(f"failed to install packages from {self.index}: {done.stderr.strip()[-1000:]}")
        (CACHE / MARKER).write_text(requirement)

        unfinished = archive.with_suffix(".unfinished")
        with tarfile.open(unfinished, "w") as packed:
            packed.add(directory, directory.name)
        shutil.rmtree(directory)
        return unfinished.rename(archive)


PYPI = Packages(
    "PyPI",
    (sys.executable, "-m", "pip", "install", "--ignore-installed", "--prefix"),
    (
        *("fastapi==0.116.1", "uvicorn[standard]==0.35.0", "alembic==1.16.4", "psycopg[binary]==3.2.9"),
        *("boto3==1.40.11", "httpx==0.28.1", "jinja2==3.1.6", "pillow==11.3.0", "redis==6.4.0", "sentry-sdk==2.35.0"),
    ),
    old="sqlalchemy==2.0.42",
    new="sqlalchemy==2.0.43",
)

NPM = Packages(
    "npm",
    ("npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", "--prefix"),
    (
        *("@nestjs/common@11.1.6", "@nestjs/core@11.1.6", "@nestjs/platform-express@11.1.6", "rxjs@7.8.2"),
        *("reflect-metadata@0.2.2", "pg@8.16.3", "bullmq@5.58.0", "sharp@0.34.3", "@aws-sdk/client-s3@3.864.0"),
        *("@sentry/node@10.5.0", "typescript@5.9.2"),
    ),
    old="typeorm@0.3.25",
    new="typeorm@0.3.26",
)
