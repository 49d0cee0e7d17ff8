"""Mixed files for images and backups: programs, libraries, text and compressed data from this machine's /usr."""

import hashlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from qualification.part import NotRun

SOURCE = Path("/usr")
MIB = 1 << 20


def candidates() -> Iterator[tuple[Path, int]]:
    """Regular files with their sizes, in an order that a newly installed package hardly changes. None is there twice."""
    directories = sorted(os.walk(SOURCE), key=lambda found: hashlib.sha256(os.fsencode(found[0])).digest())
    for directory, _, names in directories:
        for file in (Path(directory, name) for name in sorted(names)):
            found = file.lstat()
            if stat.S_ISREG(found.st_mode) and found.st_nlink == 1:
                yield file, found.st_size


def sample(n_bytes: int) -> list[tuple[Path, int]]:
    """Files of that size together, each with its own."""
    chosen = []
    left = n_bytes
    for file, size in candidates():
        # No single file dominates.
        if size <= min(left, n_bytes // 8):
            chosen.append((file, size))
            left -= size
        if left < n_bytes // 1000:
            return chosen
    raise NotRun(f"it needs {n_bytes // MIB} MiB of files in {SOURCE}")


def counted_sample(n_bytes: int, n_files: int) -> list[tuple[Path, int]]:
    """So many files of about that size together. A file is skipped if it would put the sum far ahead of the count."""
    chosen: list[tuple[Path, int]] = []
    total = 0
    for file, size in candidates():
        if total + size <= min(n_bytes * len(chosen) // n_files + n_bytes // 20, n_bytes * 1.01):
            chosen.append((file, size))
            total += size
        if len(chosen) == n_files:
            return chosen
    raise NotRun(f"it needs {n_files} files in {SOURCE}")
