"""Tests what a signal does to the commands of a story."""

import os
import signal
import unittest
from pathlib import Path

from qualification.stories import interruption
from qualification.stories.shell import Shell


class Signals(unittest.TestCase):
    def test_a_signal_ends_a_command_but_not_the_cleanup(self) -> None:
        for number in (signal.SIGINT, signal.SIGTERM):
            self.addCleanup(signal.signal, number, signal.getsignal(number))
        self.addCleanup(interruption.requested.clear)
        interruption.handle_signals()
        shell = Shell(os.environ, Path(os.devnull))

        with self.assertRaises(interruption.Interrupted):
            shell.run(["sh", "-c", "kill -INT $PPID; exec sleep infinity"])
        self.assertEqual(shell.must("sh", "-c", "kill -TERM $PPID; echo removed"), "removed")
