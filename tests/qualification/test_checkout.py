"""Which checkouts may stand for a binary."""

import subprocess
import tempfile
import unittest
from pathlib import Path

from qualification.checkout import has_sources_of


class Checkouts(unittest.TestCase):
    def setUp(self) -> None:
        self.checkout = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.git("init")
        self.write("api/lib.rs", "released")
        self.released = self.commit()

    def git(self, *arguments: str) -> str:
        author = ["-c", "user.name=test", "-c", "user.email=test@example.org"]
        return subprocess.check_output(["git", *author, *arguments], cwd=self.checkout, text=True).strip()

    def write(self, name: str, text: str) -> None:
        (self.checkout / name).parent.mkdir(exist_ok=True)
        (self.checkout / name).write_text(text)

    def commit(self) -> str:
        self.git("add", "--all")
        self.git("commit", "--message=change")
        return self.git("rev-parse", "--short=8", "HEAD")

    def test_tests_and_docs_may_differ(self) -> None:
        for name in ("tests/check.rs", "docs/book.toml", "README.md"):
            self.write(name, "new")
        self.assertTrue(has_sources_of(self.checkout, self.released))
        self.commit()
        self.assertTrue(has_sources_of(self.checkout, self.released))

    def test_a_changed_source_counts_before_and_after_its_commit(self) -> None:
        self.write("api/lib.rs", "changed")
        self.assertFalse(has_sources_of(self.checkout, self.released))
        self.commit()
        self.assertFalse(has_sources_of(self.checkout, self.released))

    def test_an_untracked_source_counts(self) -> None:
        self.write("api/build.rs", "new")
        self.assertFalse(has_sources_of(self.checkout, self.released))

    def test_no_checkout_stands_for_an_unknown_commit(self) -> None:
        self.assertFalse(has_sources_of(self.checkout, "unknown"))
