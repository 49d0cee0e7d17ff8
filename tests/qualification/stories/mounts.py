"""Keeps disk faults on the disks that a story made.

`fsfreeze` and `xfs_io` act on whichever file system contains a folder. If a mount is missing, that is the host's.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from qualification.lab import Failure


class NotOwnMount(Failure):
    """A folder is not on the disk file that the story mounted there."""


@contextmanager
def own_mount(folder: Path, disk: Path) -> Iterator[Path]:
    """Yields a path to the folder that stays on `disk`, even if another step unmounts the folder meanwhile."""
    try:
        descriptor = os.open(folder, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
    except OSError as error:
        raise NotOwnMount(f"{folder} cannot be opened: {error}") from error

    try:
        if backing_file(os.fstat(descriptor).st_dev) != disk.resolve():
            raise NotOwnMount(f"{folder} is not a mount of {disk}, so the story does not touch its file system")
        yield Path(f"/proc/{os.getpid()}/fd/{descriptor}")
    finally:
        os.close(descriptor)


def backing_file(device: int) -> Path | None:
    """Returns the file behind a loop device, and None for any other device."""
    attribute = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop/backing_file")
    try:
        return Path(attribute.read_text().rstrip("\n"))
    except OSError:
        return None
