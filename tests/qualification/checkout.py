"""Whether a checkout has the sources that a binary was built from."""

import subprocess
from pathlib import Path

# The binary is not built from these. A corrected test or page must not void the hours of results that it has.
BESIDE_THE_PRODUCT = ("tests", "docs", "*.md", ".config")


def has_sources_of(checkout: Path, commit: str) -> bool:
    def is_empty(*listing: str) -> bool:
        product = [f":!{path}" for path in BESIDE_THE_PRODUCT]
        done = subprocess.run(["git", *listing, "--", *product], cwd=checkout, capture_output=True)
        return done.returncode == 0 and not done.stdout

    return is_empty("diff", "--name-only", commit) and is_empty("ls-files", "--others", "--exclude-standard")
