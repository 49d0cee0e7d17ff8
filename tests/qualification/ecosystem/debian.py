"""Makes the files of an image from the Debian packages that are installed on this machine."""

import re
import subprocess
from collections.abc import Iterable
from pathlib import Path

from qualification.part import NotRun

# PostgreSQL works without its JIT compiler, which would triple the image.
LEFT_OUT = re.compile(r"/usr/share/(doc|man|locale|lintian)/|llvmjit|/bitcode/")


def field(package: str, name: str) -> str:
    """A field of an installed package, or nothing."""
    query = ["dpkg-query", "--show", f"--showformat=${{db:Status-Status}} ${{{name}}}", package]
    status, _, value = subprocess.run(query, capture_output=True, text=True).stdout.partition(" ")
    return value if status == "installed" else ""


def require(packages: Iterable[str]) -> None:
    if missing := [package for package in packages if not field(package, "Version")]:
        raise NotRun(f"it needs `apt-get install {' '.join(missing)}`")


def with_modules(packages: Iterable[str]) -> set[str]:
    """The packages, and those of Python and Ruby that they depend on. `ldd` finds the libraries."""
    found: set[str] = set()
    waiting = list(packages)
    while waiting:
        package = waiting.pop()
        if package not in found and field(package, "Version"):
            found.add(package)
            needs = f"{field(package, 'Pre-Depends')},{field(package, 'Depends')}"
            choices = [choice.split()[0] for choice in needs.split(",") if choice]
            waiting += [name.partition(":")[0] for name in choices if re.match("(lib)?(python3|ruby)", name)]
    return found


def is_elf(file: Path) -> bool:
    with file.open("rb") as opened:
        return opened.read(4) == b"\x7fELF"


def make_root(root: Path, packages: Iterable[str]) -> None:
    for directory in ("bin", "sbin", "lib", "lib64"):
        (root / "usr" / directory).mkdir(parents=True)
        (root / directory).symlink_to(f"usr/{directory}")
    (root / "etc").mkdir()
    (root / "tmp").mkdir()
    (root / "tmp").chmod(0o1777)
    listed = subprocess.check_output(["dpkg-query", "--listfiles", *with_modules(packages)], text=True).splitlines()
    files = [Path(name) for name in listed if not LEFT_OUT.search(name) and Path(name).is_file()]
    linked = subprocess.run(["ldd", *filter(is_elf, files)], capture_output=True, text=True).stdout
    libraries = set(re.findall(r"(/\S+) \(", linked))
    # `cp` refuses to make parents where `root` has a link.
    copied = {re.sub(r"^/(s?bin|lib|lib64)/", r"/usr/\1/", str(file)) for file in (*files, *libraries)}
    subprocess.run(["cp", "--dereference", "--parents", *sorted(copied), root], check=True)
